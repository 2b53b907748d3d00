/** @file Instances of services, in the form that pages and actions use. */
import { path, useWatch } from "./api.js";
import { hostAndPort } from "./format.js";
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

export function toInstance({ Node: node, Service: service, Checks }) {
  const checks = Checks ?? [];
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
    checks,
    ...evaluateChecks(checks),
  };
}

export const equalsFilter = (field, text) => `${field} == "${text.replace(/["\\]/g, "\\$&")}"`;

/** Return the endpoint with the instances of a service. */
export function instancesTarget(name) {
  if (fitsInPath(name)) return path`health/service/${name}?status-times`;
  return path`health/services?filter=${equalsFilter("Service.Service", name)}`;
}

const collator = new Intl.Collator("en", { numeric: true });

/** Convert the response of `instancesTarget`, which is a list or a map of lists. */
export function toInstances(data) {
  const instances = Object.values(data).flat().map(toInstance);
  return instances.sort((a, b) => collator.compare(a.id, b.id) || collator.compare(a.node, b.node));
}

export function useInstances(name) {
  const query = useWatch(instancesTarget(name));
  return { ...query, data: useMemo(() => query.data && toInstances(query.data), [query.data]) };
}

export const isHealthy = (instance) => instance.state === "passing" || instance.state === "warning";

/** Return the instances that DNS returns by default. Below the panic threshold, these include the critical ones. */
export function selectServed(instances) {
  const candidates = instances.filter((instance) => instance.state !== "maintenance");
  const healthy = candidates.filter(isHealthy);
  const thresholds = candidates.map((instance) => Number(instance.service.Meta?.panic_threshold));
  return thresholds.some((share) => share <= 1 && healthy.length / candidates.length < share) ? candidates : healthy;
}
