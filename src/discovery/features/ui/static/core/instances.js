/** @file Instances of services, in the form that pages and actions use. */
import { path, read, useLoad, useWatch } from "./api.js";
import { hostAndPort } from "./format.js";
import { AGENT_CHECK, STATES } from "./health.js";
import { useMemo } from "./html.js";
import { fitsInPath } from "./router.js";

export const checkState = (check) =>
  /^_(node_maintenance$|service_maintenance:)/.test(check.CheckID) ? "maintenance" : check.Status;

/** Return the state that the checks result in, and the check that causes it. Checks of the node come first. */
export function evaluateChecks(checks) {
  for (const state of ["maintenance", "critical", "warning"]) {
    const causes = checks.filter((check) => checkState(check) === state);
    if (causes.length) return { state, problem: causes.find((check) => !check.ServiceID) ?? causes[0] };
  }
  return { state: "passing", problem: undefined };
}

/** Return whether a node belongs to an agent. `checks` include those of the node. The rule is that of `model/agentless.py`. */
export const hasAgent = (node, checks) =>
  "consul-network-segment" in (node.Meta ?? {}) || checks.some((check) => check.CheckID === AGENT_CHECK);

/** Type of the checks into which consul-k8s copies the readiness of a pod. */
export const READINESS_TYPE = "kubernetes-readiness";

const OVERRIDE_KEY = "discovery-override";
const SECOND_CLAIMANT = { Name: "Second claimant", Output: "Healthy, but another instance holds the exclusive name" };

export function toInstance({ Node: node, Service: service, Checks, Exclusive: role }) {
  const checks = Checks ?? [];
  const health = evaluateChecks(checks);
  return {
    key: path`${node.Node}/${service.ID}`,
    id: service.ID,
    name: service.Service,
    node: node.Node,
    host: service.Address || node.Address,
    address: hostAndPort(service.Address || node.Address, service.Port),
    tags: service.Tags ?? [],
    meta: Object.entries(service.Meta ?? {}).map((entry) => entry.join("=")),
    service,
    role,
    override: service.Meta?.[OVERRIDE_KEY],
    checks,
    hasAgent: hasAgent(node, checks),
    ...health,
    /** State without the sidecars, by which DNS and the health endpoints select the instance. */
    ownState: health.state,
    sidecars: [],
  };
}

export const isProxy = (instance) => instance.service.Kind === "connect-proxy";

/** Add a sidecar to an instance. It decides only if it is in a worse state, and never during the instance's maintenance. */
function addSidecar(instance, sidecar) {
  instance.sidecars.push(sidecar);
  const { state, problem } = evaluateChecks(sidecar.checks.filter((check) => check.ServiceID));
  if (instance.state === "maintenance" || STATES.indexOf(state) >= STATES.indexOf(instance.state)) return;
  Object.assign(instance, { state, problem: { ...problem, OfSidecar: true } });
}

/** Move each sidecar into the instance that it serves. The rules are those of the summaries (`reads/health_rows.py`). */
function foldSidecars(instances) {
  const identify = (...names) => JSON.stringify(names).toLowerCase();
  const ordinary = instances.filter((instance) => !instance.service.Kind);
  const destinations = new Map(ordinary.map((instance) => [identify(instance.node, instance.name, instance.id), instance]));
  const remaining = [];
  for (const instance of instances) {
    const { DestinationServiceName: name, DestinationServiceID: id } = instance.service.Proxy ?? {};
    const destination = isProxy(instance) && destinations.get(identify(instance.node, name, id || name));
    if (destination) addSidecar(destination, instance);
    else remaining.push(instance);
  }
  return remaining;
}

/** Rate the instances whose exclusive name another one holds, as the summaries do: critical is normal, and healthy is not. */
function rateStandbys(instances) {
  const held = new Set(instances.filter(({ role }) => role === "holder").map(({ name }) => name.toLowerCase()));
  for (const instance of instances.filter(({ role }) => role === "standby")) {
    const isNormal = instance.state === "critical" && instance.problem.ServiceID && held.has(instance.name.toLowerCase());
    if (isHealthy(instance)) Object.assign(instance, { state: "warning", problem: SECOND_CLAIMANT });
    else if (isNormal) instance.state = "standby";
  }
}

export const equalsFilter = (field, text) => `${field} == "${text.replace(/["\\]/g, "\\$&")}"`;

/** Return the endpoint with the instances of a service. */
function instancesTarget(name) {
  if (fitsInPath(name)) return path`health/service/${name}?status-times`;
  return path`health/services?filter=${equalsFilter("Service.Service", name)}`;
}

/** Return the endpoint with the proxies of a service. It may also list native instances and gateways. */
function proxiesTarget(name) {
  if (fitsInPath(name)) return path`health/connect/${name}?status-times`;
  return path`health/services?filter=${equalsFilter("Service.Proxy.DestinationServiceName", name)}`;
}

const DNS_POLL_MS = 10_000;
const collator = new Intl.Collator("en", { numeric: true });

/** Convert responses, which are lists or maps of lists. Of `proxies`, only the sidecars of the instances remain. */
export function toInstances(data, proxies = []) {
  const convert = (response) => Object.values(response).flat().map(toInstance);
  const own = convert(data);
  const keys = new Set(own.map((instance) => instance.key));
  const others = convert(proxies).filter((proxy) => !keys.has(proxy.key) && isProxy(proxy));
  const instances = foldSidecars([...own, ...others]).filter((instance) => keys.has(instance.key));
  rateStandbys(instances);
  return instances.sort((a, b) => collator.compare(a.id, b.id) || collator.compare(a.node, b.node));
}

export function useInstances(name) {
  const query = useWatch(instancesTarget(name));
  const proxies = useWatch(proxiesTarget(name), { isSecondary: true });
  // The instances are also of use if their proxies cannot be read.
  const isReady = query.data && (proxies.data || proxies.error);
  const data = useMemo(() => (isReady ? toInstances(query.data, proxies.data) : undefined), [query.data, proxies.data, !isReady]);
  const hasProxies = Object.keys(proxies.data ?? {}).length > 0;
  // The read of the proxies is rejected if the token may not see the service, which then has no instances.
  return { ...query, ...(proxies.error && !query.error && data?.length && { error: proxies.error }), data, hasProxies };
}

export const readInstancesOf = async (name) =>
  toInstances(...(await Promise.all([read(instancesTarget(name)), read(proxiesTarget(name))])));

export const isHealthy = (instance) => instance.ownState === "passing" || instance.ownState === "warning";

/**
 * Return the agent's account of its DNS answer for a service, or undefined while that is unknown.
 * `served` has the instances in the answer, unless it is only a part of the healthy ones, as with a zone preference.
 */
export function useDnsAnswer(name, instances) {
  const healthy = instances.filter(isHealthy);
  const target = path`internal/ui/dns-status/${name}`;
  const key = instances.length && fitsInPath(name) ? `${target} ${healthy.length} ${instances.length}` : "";
  const { data, error } = useLoad(key, (signal) => read(target, signal), DNS_POLL_MS);
  if (!data || error) return undefined;
  const candidates = [
    [],
    healthy.filter(({ role }) => role !== "standby"),
    healthy,
    instances.filter((instance) => instance.ownState !== "maintenance"),
  ];
  return { ...data, served: candidates.find(({ length }) => length === data.Returned) };
}
