/**
 * @file Which zones may fail.
 * A group is a Raft group: `{name, voters}`, each voter with the `id` of a server and `isHealthy`.
 */

/** Return the groups that would have no quorum without these servers. */
export function findStopped(groups, serverIds) {
  const countRemaining = (voters) => voters.filter(({ id, isHealthy }) => isHealthy && !serverIds.includes(id)).length;
  return groups.filter(({ voters }) => countRemaining(voters) <= voters.length / 2);
}

/** Return the zones by name, with their servers and the groups that their failure would stop. Servers without one are last. */
export function listZones(servers, groups) {
  const toZone = ([name, members]) => ({
    name,
    servers: members,
    stopped: findStopped(
      groups,
      members.map(({ key }) => key),
    ),
  });
  const zones = [...Map.groupBy(servers, (server) => server.zone)].map(toZone);
  return zones.sort((a, b) => Number(!a.name) - Number(!b.name) || a.name.localeCompare(b.name));
}
