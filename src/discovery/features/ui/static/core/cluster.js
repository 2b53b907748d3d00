/** @file State of the servers, from sources that also work without a leader. */
import { now, read, request } from "./api.js";
import { hostAndPort } from "./format.js";
import { agent } from "./html.js";
import { route } from "./router.js";

/** A request to a hung server does not fail, and the page must not show the old state meanwhile. */
const REPLY_MS = 3000;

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

/** Return the response of the servers, or undefined if there is none in time. */
const askServers = (target, signal) =>
  request("GET", target, { signal, timeoutMs: REPLY_MS }).catch((error) =>
    error.status === 0 || error.status >= 500 ? undefined : Promise.reject(error),
  );

/** Return the time of a server's last contact with a leader, or 0 if it is unknown. */
async function readLastContact(signal) {
  const ageMs = Number((await askServers("catalog/service/consul?stale", signal))?.headers.get("X-Consul-LastContact"));
  return ageMs > 0 ? Math.max(0, now() - ageMs) : 0;
}

/** Return the servers in the member list in the form of the Raft configuration. Gossip does not tell who votes. */
const listGossipPeers = (members) =>
  members
    .filter(({ Tags, Status }) => Tags.role === "consul" && MEMBER_STATES[Status] !== "left")
    .map(({ Tags, node, Addr }) => ({ ID: Tags.id, Node: node, Address: hostAndPort(Addr, Tags.port) }));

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
  const [leader, configuration, members] = await Promise.all([
    askServers("status/leader?stale", signal),
    askServers("operator/raft/configuration?stale", signal),
    readMembers(signal),
  ]);
  // Only the leader knows the log positions, so this read must not be stale.
  const autopilot = leader?.data ? (await askServers("operator/autopilot/state", signal))?.data : undefined;
  const peers = configuration ? (configuration.data.Servers ?? []) : listGossipPeers(members);
  const servers = peers.map((peer) => toServer(peer, members, autopilot));
  const voters = servers.filter((server) => server.isVoter);
  return {
    servers,
    voters,
    members,
    hasAllMembers: route.value.datacenter === agent.datacenter,
    leader: servers.find((server) => server.isLeader),
    quorum: Math.floor(voters.length / 2) + 1,
    tolerance: autopilot?.FailureTolerance,
    hasConfiguration: Boolean(configuration),
    /** Whether a server has said that there is no leader. Otherwise, a missing `leader` has only not responded. */
    isLeaderless: leader?.data === "",
    lastContact: leader?.data === "" ? await readLastContact(signal) : 0,
  };
}
