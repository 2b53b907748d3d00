"""Decisions of autopilot: which servers to promote, demote and remove. Pure functions of the observed state of the servers.

Without redundancy zones, every stable server is a voter. With redundancy zones, each zone has one voter, and its other servers
are *standbys* without a vote. If the voter fails, a standby of the same zone replaces it.

Further standbys get a vote if that makes the number of voters odd and at least three. So if a whole zone fails, a standby of
another zone replaces its voter. Promotions come before demotions.

Source: Consul's documentation of autopilot and redundancy zones.
"""

from collections.abc import Iterable, Sequence

import msgspec

from discovery.base.identifiers import ServerId
from discovery.model.server_members import ALIVE


class ServerStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Server of the Raft configuration, as observed by the leader."""

    id: ServerId
    name: str = ""
    voter: bool = False
    leader: bool = False
    may_vote: bool = True
    """Whether the server may become a voter. False for read replicas."""
    healthy: bool = False
    stable: bool = False
    """Healthy for at least the `server_stabilization_time`, and thus ready to vote."""
    dead: bool = False
    """Failed or unknown in gossip, and without recent contact in Raft."""
    zone: str = ""


class Decision(msgspec.Struct, frozen=True):
    """Ids of the servers to promote, demote and remove. The changes are made in that order."""

    promote: tuple[ServerId, ...] = ()
    demote: tuple[ServerId, ...] = ()
    remove: tuple[ServerId, ...] = ()
    refusal: str = ""
    """Reason why dead servers are not removed, or an empty string."""
    successor: ServerId | None = None
    """Voter that is to take over from a leader that is a read replica."""
    needed_replicas: tuple[ServerId, ...] = ()
    """Read replicas that keep their vote, because the cluster would have no leader without it."""


def decide(servers: Sequence[ServerStatus], *, zones: bool, cleanup: bool, min_quorum: int) -> Decision:
    """Decide on the next changes. `zones`: use redundancy zones. `cleanup`: remove dead servers."""
    voters = _choose_zone_voters(servers) if zones else {server.id for server in servers if server.may_vote}
    promote = [server.id for server in servers if server.id in voters and not server.voter and server.stable]
    demote = [server.id for server in servers if server.voter and server.id not in voters and not server.leader]
    if zones and promote:
        # The replacement must be a voter before the old voter is demoted. The next pass does that.
        demote = []
    elif zones:
        demote = _keep_majority(servers, demote)
    remove, refusal = _find_removable(servers, len(promote), min_quorum) if cleanup else ([], "")
    needed = _find_needed_replicas(servers)
    remaining = [server_id for server_id in demote if server_id not in remove and server_id not in needed]
    return Decision(tuple(promote), tuple(remaining), tuple(remove), refusal, _choose_successor(servers), needed)


def _keep_majority(servers: Sequence[ServerStatus], demote: list[ServerId]) -> list[ServerId]:
    """Return the servers of `demote` that can be demoted now.

    The healthy ones are left out if fewer than a majority of the remaining voters would be healthy without them.
    """
    voters = [server for server in servers if server.voter]
    healthy = {server.id for server in voters if server.healthy or server.leader}
    leaving = healthy.intersection(demote)
    has_majority = 2 * len(healthy - leaving) > len(voters) - len(leaving)
    return [server_id for server_id in demote if has_majority or server_id not in leaving]


def _find_needed_replicas(servers: Sequence[ServerStatus]) -> tuple[ServerId, ...]:
    """Return the voters that are now configured as read replicas, but must keep their vote.

    They must keep it if the other voters have no healthy majority among themselves.
    """
    replicas = tuple(server.id for server in servers if server.voter and not server.may_vote)
    others = [server for server in servers if server.voter and server.may_vote]
    return () if 2 * sum(server.healthy or server.leader for server in others) > len(others) else replicas


def _choose_successor(servers: Sequence[ServerStatus]) -> ServerId | None:
    """Return a healthy voter to take over if the leader is a read replica, or else None.

    A read replica can lead if it wins an election before it is demoted.
    """
    if not any(server.leader and not server.may_vote for server in servers):
        return None
    return next((server.id for server in servers if server.voter and server.may_vote and server.healthy), None)


def _find_removable(servers: Sequence[ServerStatus], promoted: int, min_quorum: int) -> tuple[list[ServerId], str]:
    """Return the ids of the dead servers to remove, and the reason why other dead servers must stay.

    The dead voters must be a minority, so that no committed entry is lost. At least `min_quorum` voters must remain.

    The `promoted` servers, which get their vote just before the removal, already count as voters. Otherwise a dead voter would
    stay until autopilot's next check, and one more failure in that time could cost the majority.
    """
    voters = sum(server.voter for server in servers)
    dead_voters = [server.id for server in servers if server.dead and server.voter]
    if len(dead_voters) > (voters - 1) // 2:
        return [], f"{len(dead_voters)} of {voters} voters are dead: only a minority can be removed safely"
    staying = dead_voters[max(0, voters + promoted - min_quorum) :]
    reason = f"{voters + promoted - len(dead_voters)} voters would remain, but min_quorum is {min_quorum}"
    refusal = f"{reason}: start the dead servers again or add new ones; lower min_quorum for a smaller cluster"
    return [server.id for server in servers if server.dead and server.id not in staying], refusal if staying else ""


def _choose_zone_voters(servers: Sequence[ServerStatus]) -> set[ServerId]:
    """Return the ids of the servers that should vote when redundancy zones are used.

    If all servers of a zone are dead, the zone's voter keeps its vote as long as it is needed for an odd number of at least three
    voters, and no standby can replace it.
    """
    voters = {server.id for server in servers if server.may_vote and not server.zone}
    members: dict[str, list[ServerStatus]] = {}
    for server in servers:
        if server.may_vote and server.zone:
            members.setdefault(server.zone, []).append(server)
    dead_voters: list[ServerStatus] = []
    standbys: list[ServerStatus] = []
    for zone in sorted(members):
        best, *others = sorted(members[zone], key=_rank)
        if not best.dead:
            voters.add(best.id)
        elif best.voter:
            dead_voters.append(best)
        standbys += filter(_is_usable, others)
    count = sum(server.id in voters and (server.voter or server.stable) for server in servers)
    missing = max(3, count | 1) - count
    spare = sorted(standbys, key=_rank) + dead_voters
    return voters | {server.id for server in (spare[:missing] if len(spare) >= missing else dead_voters)}


def _is_usable(server: ServerStatus) -> bool:
    """Return whether a server is fit to be chosen as a voter. A current voter remains fit during a short failure."""
    return not server.dead if server.voter else server.stable


def _rank(server: ServerStatus) -> tuple[bool, bool, bool, str]:
    """Return a sort key: usable servers first, and among them the leader, then the current voters."""
    return not _is_usable(server), not server.leader, not server.voter, server.id


def failure_tolerance(servers: Iterable[ServerStatus]) -> int:
    """Return how many healthy voters can fail at once without loss of the quorum."""
    voters = [server for server in servers if server.voter]
    healthy = sum(server.healthy for server in voters)
    return max(0, healthy - (len(voters) // 2 + 1))


def optimistic_failure_tolerance(servers: Sequence[ServerStatus]) -> int:
    """Return how many servers can fail if each failed voter is replaced by a standby before the next one fails."""
    voters = sum(server.voter for server in servers)
    eligible = sum(server.healthy and server.may_vote for server in servers)
    return max(0, eligible - (voters // 2 + 1))


def is_dead(status: int | None, last_contact: float, limit: float) -> bool:
    """Return whether both gossip and Raft have lost a server.

    `status` is its gossip status, None if it is unknown. `last_contact` is the time since its last Raft message, and `limit` the
    maximum for a live server. Both are in seconds.
    """
    return status != ALIVE and last_contact > limit
