/** @file Topology of a service: its callers on the left, the services that it calls on the right, problems first. */
import { Empty, Loaded, Shape } from "../../ui/static/components/page.js";
import { Off } from "../../ui/static/components/parts.js";
import { path, usePoll } from "../../ui/static/core/api.js";
import { filterRows } from "../../ui/static/core/filter.js";
import { count, listNames, number } from "../../ui/static/core/format.js";
import { shortReason } from "../../ui/static/core/health.js";
import { classes, html, loadStyle, useRef } from "../../ui/static/core/html.js";
import { link, linkIn, route, setParams, useKeys, withParams } from "../../ui/static/core/router.js";

await loadStyle(import.meta.resolve("./topology.css"));

/** Neighbours of one side that are shown at first. Problems are always shown. */
const FIRST_ROWS = 12;
const KINDS = {
  "ingress-gateway": "ingress gateway",
  "terminating-gateway": "terminating gateway",
  "api-gateway": "API gateway",
  "mesh-gateway": "mesh gateway",
  destination: "external destination",
  prepared_query: "prepared query",
};

const isOthers = (neighbour) => neighbour.Name === "*" && !neighbour.Peer;
const isDenied = (neighbour) => neighbour.Decision?.Action === "deny";
const isBlocked = (neighbour) => isDenied(neighbour) && neighbour.Status === "critical";
const countInstances = ({ Passing, Warning, Critical }) => Passing + Warning + Critical;
const isFailing = ({ IsUsed, Health }) => IsUsed && Health && (Health.Critical > 0 || !countInstances(Health));
const lacksGateway = ({ HealthyGateways = {} }) => Object.values(HealthyGateways).includes(0);
const nameAll = (neighbours) => listNames(neighbours.map((neighbour) => neighbour.Name));

function Summary({ name, topology: { Callers, Upstreams, Proxies, Kind, Gateway } }) {
  const [callers, denied, failing] = [Callers.filter(isBlocked), Upstreams.filter(isBlocked), Upstreams.filter(isFailing)];
  const unreachable = Upstreams.filter(lacksGateway);
  const problems = [
    callers.length && `${nameAll(callers)} may not call ${name}.`,
    denied.length && `${name} may not call ${nameAll(denied)}.`,
    failing.length === 1 && `The upstream ${nameAll(failing)} is critical.`,
    failing.length > 1 && `The upstreams ${nameAll(failing)} are critical.`,
    unreachable.length && `No healthy mesh gateway leads to ${nameAll(unreachable)}.`,
  ].filter(Boolean);
  const calm = Proxies || Kind || Gateway ? "No connection shown here has a problem." : `There is no proxy of ${name} to show.`;
  const hasWarning = Upstreams.some((upstream) => upstream.Status === "warning");
  return html`<p class="summary">${problems.join(" ") || (hasWarning ? "An upstream has a warning." : calm)}</p>`;
}

/** The decision of the server, as a link to its intention. Without one, the link leads to the intention that could decide. */
function Decision({ neighbour, source, destination }) {
  const { Action, Rules, Source = source, Destination = destination } = neighbour.Decision;
  const verb = Rules ? count(Rules, "HTTP rule") : Action === "allow" ? "Allowed" : "Denied";
  const isExact = Source === source && Destination === destination;
  const cause = !neighbour.Decision.Source ? " by default" : isExact ? "" : ` by ${Source} → ${Destination}`;
  const href = withParams({ source: Source, destination: Destination }, link("intentions"));
  return html`
    <a class=${classes("decision", isBlocked(neighbour) ? "critical bold" : !Rules && "quiet")} href=${href}>
      ${verb}${cause}<span class="hidden">: intention from ${source} to ${destination}</span>
    </a>`;
}

function describeHealth({ Health: health, IsUsed, Kind, Gateway }) {
  const total = countInstances(health);
  if (!total && Kind === "destination")
    return html`<span class=${IsUsed ? "critical bold" : ""}>${Gateway ? "which has no instance" : "no gateway"}</span>`;
  if (!health.Problem && Kind === "destination") return "";
  if (!total) return html`<span class=${IsUsed ? "critical bold" : ""}>no instance in the mesh</span>`;
  if (!health.Problem) return count(total, "instance");
  const [state, affected] = health.Critical ? ["critical", health.Critical] : ["warning", health.Warning];
  return html`<b class=${state}>${number(affected)} of ${number(total)}</b> ${state}: ${shortReason(health.Problem)}`;
}

function describeGateways([datacenter, healthy]) {
  return healthy ? `${number(healthy)} healthy in ${datacenter}` : html`<b class="critical">none healthy in ${datacenter}</b>`;
}

function listRemarks(neighbour) {
  return [
    KINDS[neighbour.Kind],
    neighbour.Datacenter && `in ${neighbour.Datacenter}`,
    neighbour.Peer && `of the peer ${neighbour.Peer}`,
    neighbour.Via && `routed from ${neighbour.Via}`,
    neighbour.Gateway && `through the gateway ${neighbour.Gateway}`,
    neighbour.MeshGateway && `through mesh gateways (mode ${neighbour.MeshGateway})`,
    ...Object.entries(neighbour.HealthyGateways ?? {}).map(describeGateways),
    !neighbour.IsUsed && !isOthers(neighbour) && "intention only",
    neighbour.Health && describeHealth(neighbour),
  ].filter(Boolean);
}

function Neighbour({ neighbour, ...ends }) {
  const { Name, Status, Datacenter, Peer, Kind } = neighbour;
  const hasPage = Name !== "*" && !Peer && Kind !== "prepared_query";
  const href = linkIn(Datacenter || route.value.datacenter, "services", Name, "topology");
  const name = hasPage
    ? html`<a class=${classes("neighbour cut", Status !== "passing" && "bold")} href=${href} title=${Name}>${Name}</a>`
    : html`<span class="neighbour cut">${Name === "*" ? "All other services" : Name}</span>`;
  const remarks = listRemarks(neighbour).flatMap((remark, position) => (position ? [", ", remark] : [remark]));
  return html`
    <li class=${classes(isDenied(neighbour) && "denied", isBlocked(neighbour) && "blocked")}>
      <${Shape} state=${Status} />${name}
      ${neighbour.Decision && html`<${Decision} neighbour=${neighbour} ...${ends} />`}
      ${remarks.length > 0 && html`<span class="remarks quiet clamp">${remarks}</span>`}
    </li>`;
}

/** One side of the drawing. `id` is also the parameter that shows all its neighbours. `toEnds` gives source and destination. */
function Side({ id, title, neighbours, total, params, toEnds, children }) {
  const rows = neighbours.map((neighbour) => ({ ...neighbour, state: neighbour.Status, texts: [neighbour.Name] }));
  const matches = filterRows(rows, params.get("filter"));
  const isFirst = (neighbour, position) => position < FIRST_ROWS || neighbour.Status !== "passing" || isOthers(neighbour);
  const first = matches.filter(isFirst);
  const isExpanded = params.has(id);
  const renderNeighbour = (neighbour) => html`
    <${Neighbour} key=${JSON.stringify([neighbour.Name, neighbour.Datacenter, neighbour.Peer, neighbour.Kind])}
      neighbour=${neighbour} ...${toEnds(neighbour.Name)} />`;
  const toggle = html`
    <button class="link" aria-expanded=${isExpanded} onClick=${() => setParams({ [id]: isExpanded ? "" : "all" })}>
      ${isExpanded ? "Show fewer" : `Show ${number(matches.length - first.length)} more`}
    </button>`;
  return html`
    <section class=${id} aria-label=${title}>
      <header>
        <h2>${title} <span class="quiet">${number(total - neighbours.filter(isOthers).length)}</span></h2>
        ${first.length < matches.length && toggle}
      </header>
      <ul>${(isExpanded ? matches : first).map(renderNeighbour)}</ul>
      ${!matches.length && html`<p class="quiet">${neighbours.length ? "No name matches." : children}</p>`}
      ${total > neighbours.length && html`<p class="quiet">${number(total - neighbours.length)} more are left out.</p>`}
    </section>`;
}

function describeService({ Kind, Proxies, Gateway, IsTransparent }) {
  if (Gateway) return `${Kind === "destination" ? `${KINDS[Kind]} ` : ""}behind the gateway ${Gateway}`;
  return KINDS[Kind] ?? `${count(Proxies, "proxy", "proxies")}${IsTransparent ? ", transparent" : ""}`;
}

/** Move the focus with `j` and `k`, as in lists. */
function useNeighbourKeys(container) {
  function move(step) {
    const rows = [...container.current.querySelectorAll("li:has(a)")];
    rows[rows.findIndex((row) => row.contains(document.activeElement)) + step]?.querySelector("a").focus();
  }
  useKeys({ j: () => move(1), ArrowDown: () => move(1), k: () => move(-1), ArrowUp: () => move(-1) });
}

function Drawing({ name, topology, params }) {
  const container = useRef(null);
  useNeighbourKeys(container);
  return html`
    <div class="topology scroll" tabindex="0" ref=${container}>
      <${Summary} name=${name} topology=${topology} />
      <div class="drawing">
        <${Side} id="callers" title="Callers" neighbours=${topology.Callers} total=${topology.TotalCallers} params=${params}
          toEnds=${(source) => ({ source, destination: name })} />
        <div class="centre"><b class="clamp">${name}</b><span class="quiet">${describeService(topology)}</span></div>
        <${Side} id="upstreams" title="Upstreams" neighbours=${topology.Upstreams} total=${topology.TotalUpstreams}
          params=${params} toEnds=${(destination) => ({ source: name, destination })}>It has no upstreams.<//>
      </div>
      ${topology.IsFiltered && html`<${Empty} needs="service:read, node:read and intention:read" />`}
    </div>`;
}

export default function Topology({ name, params }) {
  const renderTopology = (topology) =>
    topology.IsEnabled
      ? html`<${Drawing} name=${name} topology=${topology} params=${params} />`
      : html`<${Off} text="The service mesh is disabled. Enable it on the servers with" setting="connect { enabled = true }" />`;
  return html`<${Loaded} query=${usePoll(path`internal/ui/topology?service=${name}`)} isPart>${renderTopology}<//>`;
}
