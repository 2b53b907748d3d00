/** @file Actions on nodes. */
import { Actions, rule } from "../components/actions.js";
import { path, read, send } from "../core/api.js";
import { count } from "../core/format.js";
import { AGENT_CHECK, hasFailedNode } from "../core/health.js";
import { agent, html } from "../core/html.js";
import { link, navigate, route } from "../core/router.js";
import { confirmAction, curl, requireUnchanged, shell } from "./confirm.js";
import { clearSelection, describeRemoval, maintenanceStep, readInstances, REASON_FIELD } from "./instances.js";

/** Return the fields of a plan that takes all instances on the nodes away from clients. */
async function describeNodeRemoval(names) {
  const services = new Set();
  for (const name of names) {
    const node = await read(path`catalog/node-services/${name}`);
    for (const service of node?.Services ?? []) services.add(service.Service);
  }
  const all = await readInstances(services);
  const affected = all.filter((instance) => names.includes(instance.node));
  const plan = await describeRemoval(affected, all);
  return {
    ...plan,
    items: names,
    remains: `This affects ${count(affected.length, "instance")}. In their services, ${plan.remains}`,
  };
}

/** Return the step that removes a node. An agent can only change the member list of its own datacenter. */
function removalStep(name, members) {
  const isMember = members.some((member) => member.Name === name);
  return {
    name,
    command: (isMember ? shell`discovery force-leave ${name} && ` : "") + curl("catalog/deregister", { Node: name }),
    async run() {
      if (isMember) await send("PUT", path`agent/force-leave/${name}`);
      await send("PUT", "catalog/deregister", { Node: name });
    },
  };
}

async function remove(names) {
  const members = route.value.datacenter === agent.datacenter ? await read("agent/members") : [];
  confirmAction({
    ...(await describeNodeRemoval(names)),
    title: `Remove ${count(names.length, "failed node")}?`,
    text: "These nodes leave the catalog with their services and sessions. A node returns if its agent joins again.",
    verb: `Remove ${count(names.length, "node")}`,
    isDestructive: true,
    async check() {
      const passing = await send("GET", path`health/state/passing?filter=${`CheckID == ${AGENT_CHECK}`}`);
      requireUnchanged(!passing.some(({ Node }) => names.includes(Node)), "the health of the nodes has");
    },
    steps: () => names.map((name) => removalStep(name, members)),
    onDone: () => navigate(link("nodes")),
  });
}

async function setMaintenance(names, enable) {
  const verb = enable ? "Start maintenance" : "End maintenance";
  confirmAction({
    ...(enable && { ...(await describeNodeRemoval(names)), fields: [REASON_FIELD] }),
    title: `${verb} for ${count(names.length, "node")}?`,
    text: "Clients are not sent to the instances on a node in maintenance.",
    items: names,
    verb,
    steps: ({ reason }) => names.map((node) => maintenanceStep({ node }, enable, reason)),
    onDone: clearSelection,
  });
}

/** @param {{nodes: {key: string, problem?: any}[], more?: any[]}} props */
export function NodeActions({ nodes, more = [] }) {
  const names = nodes.map((node) => node.key);
  const needs = names.map((name) => rule("node", name));
  if (nodes.every(hasFailedNode)) {
    const actions = [{ label: "Remove", shortcut: "Delete", run: () => remove(names) }];
    return html`<${Actions} actions=${actions} needs=${[...needs, rule("operator")]} />`;
  }
  const enable = nodes.some((node) => node.problem?.CheckID !== "_node_maintenance");
  const maintenance = {
    label: enable ? "Maintenance" : "End maintenance",
    shortcut: "m",
    run: () => setMaintenance(names, enable),
  };
  return html`<${Actions} actions=${[...more, maintenance]} needs=${needs} />`;
}
