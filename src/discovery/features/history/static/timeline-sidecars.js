/** @file Attribution of sidecar rows to their instances. The history does not record which instance a proxy serves. */
import { unique } from "../../ui/static/core/format.js";
import { STATES } from "../../ui/static/core/health.js";
import { ownerKey } from "./timeline-segments.js";

/** Maximum number of sidecar service names to query. Each takes a request, and a service's sidecars usually share one name. */
const MAX_NAMES = 3;

/**
 * Return the service `names` of the current sidecars, and `owners`, which pairs each sidecar's key with its instance's ID.
 * If there are too many names, sidecars with problems take priority and `isPartial` is true.
 */
export function listSidecars(instances) {
  const all = instances.flatMap(({ sidecars }) => sidecars);
  const names = unique(all.sort((a, b) => STATES.indexOf(a.state) - STATES.indexOf(b.state)).map(({ name }) => name));
  const owners = instances.flatMap(({ id, sidecars }) => sidecars.map((sidecar) => [ownerKey(sidecar.node, sidecar.id), id]));
  return { names: names.slice(0, MAX_NAMES).sort(), owners, isPartial: names.length > MAX_NAMES };
}

/**
 * Return the sidecars' rows, relabeled with their instances' names. A deregistered sidecar is matched by its default ID.
 * @param {{names: string[], owners: [string, string][]}} sidecars
 * @param {{node: string, name: string, id: string}[]} instances
 * @param {(service: string) => Promise<any[]>} readRows
 */
export async function readSidecarRows({ names, owners }, instances, readRows) {
  const ownerIds = new Map(owners);
  const byKey = new Map(instances.map((instance) => [ownerKey(instance.node, instance.id), instance]));
  const rows = (await Promise.all(names.map(readRows))).flat();
  return rows.flatMap((row) => {
    const id = ownerIds.get(ownerKey(row.Node, row.ServiceID)) ?? /^(.+)-sidecar-proxy$/s.exec(row.ServiceID)?.[1];
    const owner = id && byKey.get(ownerKey(row.Node, id));
    return owner ? [{ ...row, ServiceName: owner.name, ServiceID: owner.id, OfSidecar: true }] : [];
  });
}
