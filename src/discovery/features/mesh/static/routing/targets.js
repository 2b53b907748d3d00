/** @file Targets of a discovery chain, with their healthy instances. */
import { Shape } from "../../../ui/static/components/page.js";
import { path, read, request, useLoad } from "../../../ui/static/core/api.js";
import { count, number } from "../../../ui/static/core/format.js";
import { agent, html } from "../../../ui/static/core/html.js";
import { isHealthy, toInstance } from "../../../ui/static/core/instances.js";
import { linkIn, route } from "../../../ui/static/core/router.js";

const MAX_TARGETS = 50;
const POLL_MS = 5000;

/** Count the instances as a proxy selects them. Return `healthy` and `total`, or a `remark` if they are unknown. */
async function countInstances({ Service, Datacenter, Subset, External, Peer }, datacenters, signal) {
  if (External || Peer) return { remark: "Outside this cluster, so its health is unknown" };
  if (!datacenters.includes(Datacenter)) return { remark: "No such datacenter is known", healthy: 0 };
  const params = { stale: "", dc: Datacenter, filter: Subset.Filter ?? "" };
  try {
    const { data, headers } = await request("GET", path`health/connect/${Service}`, { params, signal });
    if (headers.get("X-Consul-Results-Filtered-By-ACLs") === "true") return { remark: "The token may not see all instances" };
    const instances = data.map(toInstance);
    const healthy = instances.filter((instance) => (Subset.OnlyPassing ? instance.state === "passing" : isHealthy(instance)));
    return { healthy: healthy.length, total: instances.length };
  } catch (error) {
    return { remark: `Health unknown: ${error.message}` };
  }
}

/** Return a map from the ID of a target to its counts. The requests follow each other, to leave connections for the page. */
export function useTargetHealth({ Targets }) {
  async function load(signal) {
    const datacenters = await read("catalog/datacenters", signal);
    const health = new Map();
    for (const [position, target] of Object.values(Targets).entries()) {
      const skipped = { remark: `Health is read only for ${MAX_TARGETS} targets` };
      health.set(target.ID, position < MAX_TARGETS ? await countInstances(target, datacenters, signal) : skipped);
    }
    return health;
  }
  return useLoad(JSON.stringify(Targets), load, POLL_MS).data ?? new Map();
}

function describeHealth({ healthy, total, remark }) {
  if (remark) return remark;
  if (!total) return agent.hasAcls ? "No visible instance in the mesh" : "No instance in the mesh";
  return `${healthy ? number(healthy) : "None"} of ${count(total, "instance")} healthy`;
}

export function Target({ target: { Service, ServiceSubset, Datacenter, Peer, Subset }, health, prefix }) {
  const isEmpty = health?.healthy === 0;
  const place = Peer ? ` of peer ${Peer}` : Datacenter === route.value.datacenter ? "" : ` in ${Datacenter}`;
  const href = linkIn(Datacenter, "services", Service);
  return html`
    <div class="target">
      <${Shape} state=${isEmpty && "critical"} />
      <div>
        ${prefix && html`<span class="quiet">${prefix} </span>`}
        ${Peer ? Service : html`<a class="bold" href=${href}>${Service}</a>`}
        ${ServiceSubset && `, subset ${ServiceSubset}`}${place}
        <div class=${isEmpty ? "critical" : "quiet"}>${health ? describeHealth(health) : "…"}</div>
        ${Subset.Filter && html`<code class="quiet">${Subset.Filter}</code>`}
      </div>
    </div>`;
}
