/** @file Actions on instances of services. */
import { Actions, rule } from "../components/actions.js";
import { notify } from "../components/dialog.js";
import { path, send } from "../core/api.js";
import { count, listNames, number, unique } from "../core/format.js";
import { html } from "../core/html.js";
import { isHealthy, READINESS_TYPE, readInstancesOf } from "../core/instances.js";
import { setParams } from "../core/router.js";
import { cli, confirmAction, requireUnchanged, shell } from "./confirm.js";

/** Types of checks that the agent does not execute. */
const PASSIVE_TYPES = ["", "ttl", "alias", "maintenance", READINESS_TYPE];
export const REASON_FIELD = { name: "reason", label: "Reason" };

export const clearSelection = () => setParams({ selected: [] });
const sendCommand = (node, command) => send("PUT", path`agent-command/${node}`, command);
const serviceNames = (instances) => unique(instances.map((instance) => instance.name));
const nameInstances = (instances) => `${count(instances.length, "instance")} of ${listNames(serviceNames(instances))}`;
const listInstances = (instances) => instances.map(({ id, node }) => `${id} on ${node}`);

export async function readInstances(names) {
  const lists = [];
  for (const name of names) lists.push(await readInstancesOf(name));
  return lists.flat();
}

/** Return the fields of a plan that takes `instances` away from clients. `all` has all instances of their services. */
export async function describeRemoval(instances, all) {
  const keys = new Set(instances.map((instance) => instance.key));
  const names = serviceNames(instances);
  function assess(current) {
    const { removed = [], remaining = [] } = Object.groupBy(current, ({ key }) => (keys.has(key) ? "removed" : "remaining"));
    const passing = remaining.filter((instance) => instance.state === "passing");
    const stillPassing = new Set(serviceNames(passing));
    const healthy = removed.filter(isHealthy);
    return { remaining, passing, healthy, needsNumber: healthy.some((instance) => !stillPassing.has(instance.name)) };
  }
  const { remaining, passing, healthy, needsNumber } = assess(all ?? (await readInstances(names)));
  async function check() {
    const [current, known] = [assess(await readInstances(names)), new Set(healthy.map(({ key }) => key))];
    const isNoWorse = current.healthy.every(({ key }) => known.has(key)) && (needsNumber || !current.needsNumber);
    requireUnchanged(isNoWorse, "the health of the instances has");
  }
  return {
    items: listInstances(instances),
    remains: `${count(remaining.length, "instance remains", "instances remain")}, ${number(passing.length)} passing.`,
    needsNumber,
    check,
    onDone: clearSelection,
  };
}

/**
 * Let a step succeed if its service is gone after an earlier attempt, whose response was lost.
 * An agent also removes a sidecar itself, after its instance.
 */
const acceptUnknown = (step, isSidecar) => ({
  ...step,
  run() {
    const mayBeGone = isSidecar || this.mayBeDone;
    return step.run().catch((error) => (mayBeGone && error.message.includes("Unknown service")) || Promise.reject(error));
  },
});

export async function deregister(instances, all) {
  const toStep = ({ id, node }) => ({
    name: `${id} on ${node}`,
    command: cli("services deregister", shell`-id ${id} -node ${node}`),
    run: () => send("PUT", "catalog/deregister-everywhere", { Node: node, ServiceID: id }),
  });
  const sidecars = instances.flatMap((instance) => instance.sidecars);
  const companions = sidecars.length ? " and their sidecars" : "";
  const withAgent = instances.filter((instance) => instance.hasAgent).length;
  const agents = withAgent ? ", and their agents remove them too" : "";
  const others = withAgent ? "Some have no agent" : "They have no agent";
  const risk = withAgent < instances.length ? ` ${others}, and return if a tool such as consul-k8s registers them again.` : "";
  confirmAction({
    ...(await describeRemoval(instances, all)),
    title: `Deregister ${nameInstances(instances)}?`,
    text: `These instances${companions} leave the catalog and DNS now${agents}.${risk}`,
    verb: `Deregister ${count(instances.length, "instance")}`,
    isDestructive: true,
    steps: () => [...instances, ...sidecars].map((each, position) => acceptUnknown(toStep(each), position >= instances.length)),
  });
}

export async function deregisterCritical(names) {
  const all = await readInstances(names);
  const critical = all.filter((instance) => instance.ownState === "critical");
  if (critical.length) await deregister(critical, all);
  else notify("No instance is critical by its own checks. Open a service to deregister other instances.");
}

/** Return the step that starts or ends the maintenance of an instance, or of the node if there is no `id`. */
export function maintenanceStep({ node, id = "" }, enable, reason = "") {
  const verb = enable ? "enable" : "disable";
  return {
    name: id ? `${id} on ${node}` : node,
    command: cli("maint", shell`-node ${node} -${verb}` + (id && shell` -service ${id}`) + (reason && shell` -reason ${reason}`)),
    run: () => sendCommand(node, { Action: `${verb}-maintenance`, ServiceID: id, Reason: reason }),
  };
}

async function startMaintenance(instances) {
  confirmAction({
    ...(await describeRemoval(instances)),
    title: `Start maintenance for ${nameInstances(instances)}?`,
    text: "Clients are not sent to these instances until the maintenance ends.",
    verb: "Start maintenance",
    fields: [REASON_FIELD],
    steps: ({ reason }) => instances.map((instance) => maintenanceStep(instance, true, reason)),
  });
}

function endMaintenance(instances) {
  confirmAction({
    title: `End maintenance for ${nameInstances(instances)}?`,
    text: "Clients are sent to these instances again if their checks pass. This also cancels a drain, so they stay registered.",
    verb: "End maintenance",
    items: listInstances(instances),
    steps: () => instances.map((instance) => maintenanceStep(instance, false)),
    onDone: clearSelection,
  });
}

export async function drain(instances) {
  const toStep = ({ id, node }, wait, reason) => ({
    name: `${id} on ${node}`,
    command: cli("services drain", shell`-node ${node} -wait ${wait} ` + (reason && shell`-reason ${reason} `) + shell`${id}`),
    run: () => sendCommand(node, { Action: "drain", ServiceID: id, Wait: wait, Reason: reason }),
  });
  confirmAction({
    ...(await describeRemoval(instances)),
    title: `Drain ${nameInstances(instances)}?`,
    text: "These instances get no new clients, and are deregistered after the wait time.",
    verb: `Drain ${count(instances.length, "instance")}`,
    isDestructive: true,
    fields: [{ name: "wait", label: "Wait time", value: "30s", required: true }, REASON_FIELD],
    steps: ({ wait, reason }) => instances.map((instance) => acceptUnknown(toStep(instance, wait.trim(), reason))),
  });
}

export function runChecks(candidates) {
  const checks = candidates.filter((check) => !PASSIVE_TYPES.includes(check.Type ?? ""));
  const toStep = ({ Node, CheckID }) => ({
    name: `${CheckID} on ${Node}`,
    command: cli("check run", shell`-node ${Node} ${CheckID}`),
    run: () => sendCommand(Node, { Action: "run-check", CheckID }),
  });
  if (!checks.length) return notify("No agent runs these checks, so there is nothing to run.");
  return confirmAction({
    title: `Run ${count(checks.length, "check")} now?`,
    verb: "Run now",
    items: checks.map((check) => `${check.Name} on ${check.Node}`),
    steps: () => checks.map(toStep),
  });
}

export function InstanceActions({ instances }) {
  const ownChecks = instances
    .flatMap((instance) => [instance, ...instance.sidecars])
    .flatMap(({ checks }) => checks)
    .filter((check) => check.ServiceID);
  const inMaintenance = instances.every(({ id, checks }) =>
    checks.some((check) => check.CheckID === `_service_maintenance:${id}`),
  );
  const agentActions = [
    { label: "Run checks now", shortcut: "r", run: () => runChecks(ownChecks) },
    inMaintenance
      ? { label: "End maintenance", shortcut: "m", run: () => endMaintenance(instances) }
      : { label: "Maintenance", shortcut: "m", run: () => startMaintenance(instances) },
    { label: "Drain", shortcut: "d", run: () => drain(instances) },
  ];
  const actions = [
    ...(instances.some((instance) => instance.hasAgent) ? agentActions : []),
    { label: "Deregister", shortcut: "Delete", run: () => deregister(instances) },
  ];
  return html`<${Actions} actions=${actions} needs=${serviceNames(instances).map((name) => rule("service", name))} />`;
}
