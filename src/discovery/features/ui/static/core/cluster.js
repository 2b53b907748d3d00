/** @file State of the servers, from sources that also work without a leader. */
import { now, read, request } from "./api.js";
import { agent } from "./html.js";
import { route } from "./router.js";

export const MEMBER_STATES = ["unknown", "alive", "leaving", "left", "failed"];

/** Return the product and release of a member. Consul has no tag `release`. */
export const describeRelease = (tags) =>
  tags.release ? `discovery ${tags.release}` : `build ${(tags.build ?? "").split(":")[0]}`;

/** Return the members of the datacenter. Of other datacenters, an agent knows at most the servers. */
async function readMembers(signal) {
  const { datacenter } = route.value;
  const isLocal = datacenter === agent.datacenter;
  const members = await read(isLocal ? "agent/members" : "agent/members?wan=1", signal);
  // Names in the WAN pool end with a dot and the datacenter.
  const addNode = (member) => ({ ...member, node: isLocal ? member.Name : member.Name.slice(0, -datacenter.length - 1) });
  return (members ?? []).filter((member) => member.Tags.dc === datacenter).map(addNode);
}

/** Return the time of a server's last contact with a leader, or 0 if it is unknown. */
async function readLastContact(signal) {
  const { headers } = await request("GET", "catalog/service/consul?stale", { signal });
  const ageMs = Number(headers.get("X-Consul-LastContact"));
  return ageMs > 0 ? Math.max(0, now() - ageMs) : 0;
}

function toServer(peer, members, autopilot) {
  const health = autopilot?.Servers[peer.ID];
  const member = members.find((candidate) => candidate.Tags.id === peer.ID);
  const answers = (health?.NodeStatus ?? MEMBER_STATES[member?.Status]) === "alive";
  return {
    key: peer.ID,
    id: health?.Name || peer.Node,
    address: peer.Address,
    release: member ? describeRelease(member.Tags) : "",
    isVoter: peer.Voter,
    isReadReplica: Boolean(health?.ReadReplica),
    isLeader: autopilot?.Leader === peer.ID,
    answers,
    state: !answers ? "critical" : health && !health.Healthy ? "warning" : "passing",
    index: health?.LastIndex,
  };
}

export async function readCluster(signal) {
  const [leaderAddress, configuration, members] = await Promise.all([
    read("status/leader", signal),
    read("operator/raft/configuration", signal),
    readMembers(signal),
  ]);
  // Only the leader knows the log positions, so this read must not be stale.
  const autopilot = leaderAddress ? (await request("GET", "operator/autopilot/state", { signal })).data : undefined;
  const servers = (configuration.Servers ?? []).map((peer) => toServer(peer, members, autopilot));
  const voters = servers.filter((server) => server.isVoter);
  return {
    servers,
    voters,
    members,
    hasAllMembers: route.value.datacenter === agent.datacenter,
    leader: servers.find((server) => server.isLeader),
    quorum: Math.floor(voters.length / 2) + 1,
    tolerance: autopilot?.FailureTolerance,
    lastContact: autopilot ? 0 : await readLastContact(signal),
  };
}
