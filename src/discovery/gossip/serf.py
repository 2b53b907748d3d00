"""Serf on top of SWIM: members with tags and a status, graceful leaves, user events, and state that survives a restart.

The problem: SWIM only detects whether a node responds, but the cluster must also know whether a node has failed or has left on
purpose. So a node announces its plans in *intents*: gossip messages that say that it joins or leaves.

Intents may arrive late, repeatedly, or before their node is known. So each intent has a Lamport time, and each member has a
*status time*, which is that of the latest intent about it. The rule: only an intent that is newer than the status time takes
effect and is passed on. The status time is updated even if the status does not change. Otherwise two nodes could send each other
the same intent forever.

1. B broadcasts a leave intent with time 8. A marks B as leaving.
2. B's old join intent with time 3 arrives late at A, which ignores it.
3. SWIM reports that B is dead. A marks B as left. Without the leave intent, A would mark B as failed.

These are the changes of a member's status:

    alive --leave intent--> leaving --dead--> left          alive --dead--> failed --leave intent--> left
    leaving --join intent--> alive                          any status --alive message--> alive

Only an intent makes a member "left". SWIM's state LEFT does not: every host can send a dead message in the name of a node.

Two tags, which are our addition, keep different clusters from merging. Members that store the data of a cluster, its servers,
name the cluster in `CLUSTER_TAG`. Every other member copies this name into its `MEMBER_OF_TAG` as long as one of these servers is
alive. After that, the member may join any cluster, such as one that replaces the old one. Members with neither tag, such as
Consul agents, are accepted everywhere.
"""

import hashlib
import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Final

import msgspec

from discovery.model.server_members import CLUSTER_TAG, RECONNECT_TIMEOUT_TAG
from discovery.syntax.duration import Duration, InvalidDuration

from . import serf_messages
from .broadcasts import BroadcastQueue
from .codec import MalformedMessage, pack_value, unpack
from .events import (
    ClaimRefuted,
    Event,
    KeyringChanged,
    Member,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberMoved,
    MemberReaped,
    MemberStatus,
    MemberUpdated,
    NameConflict,
    UserEvent,
)
from .keys import AfterStored, KeyResult
from .lamport import RING_SIZE, LamportClock, LamportRing, find_max_time
from .member_table import MemberState, MemberTable, create_member
from .members import VSN_SIZE, Address, Node, format_ip, is_valid_name
from .messages import NodeRecord, NodeState
from .packets import MAX_USER_MESSAGE_BYTES, Packet
from .queries import Queries
from .security import Protection
from .serf_messages import (
    EventsAt,
    JoinIntent,
    LeaveIntent,
    Query,
    QueryResponse,
    RecentEvent,
    SerfKind,
    SerfState,
    UserEventMessage,
    decode_tags,
    encode_tags,
)
from .snapshot import Snapshot
from .swim import GossipWarning, InboundStream, OutboundStream, Swim
from .timers import Timer, Timers
from .timing import LAN, Timing
from .vivaldi import Coordinate, Vivaldi, decode_payload, encode_payload

VSN: Final = bytes((1, 5, 2, 2, 5, 4))
"""Versions that Consul uses: memberlist's protocol 1 to 5, currently 2; Serf's protocol 2 to 5, currently 4."""

USER_EVENT_LIMIT_BYTES: Final = 512
"""Maximum size of a user event. It applies to name and payload together, and also to the encoded message."""

MEMBER_OF_TAG: Final = "member_of"

_RELAY_MIN_VERSION: Final = 5
"""Minimum version of Serf's protocol for relayed responses."""
MAX_CLUSTER_BYTES: Final = 32
"""Maximum length of a valid `CLUSTER_TAG`.

This node copies the value into its own tags, which a longer, forged value could make too large.
"""
_BROADCAST_TIMEOUT: Final = 5.0
_REAP_INTERVAL: Final = 15.0
_RECONNECT_INTERVAL: Final = 30.0
_INTENT_LIFETIME: Final = 300.0
_MAX_INTENTS: Final = 4096
_DENIAL_INTERVAL: Final = 1.0
"""Minimum seconds between two join intents that this node sends to correct reports that it has failed or left."""
_MIN_STATE_ITEMS: Final = 16_384
"""Lower bound for the limit on the number of members in a received push/pull. In a large pool, the limit is higher.

The bound is generous because a push/pull also lists the members that left within the last day.
"""
_ITEM_BYTES: Final = 32
"""Bytes that an event or a member needs in a push/pull, besides its texts."""
_STATE_EVENT_BYTES: Final = RING_SIZE * (USER_EVENT_LIMIT_BYTES + _ITEM_BYTES)
_STATE_LEFT_BYTES: Final = 256 << 10
"""Sizes up to which a push/pull has the latest events, and the latest members that left.

Together they stay below the lowest `StreamLimits`. Otherwise the receivers would reject all push/pulls and joins after a flood.
"""
_REFUSAL_LIFETIME: Final = 600.0
"""Seconds for which the statistics show a rejected Lamport time."""


class RefusedMerge(Exception):
    """Error that a merge check raises if members may not be in a cluster with this node. The text states the reason."""


class UserEventTooLarge(ValueError):
    """The user event exceeds the size limit. The error text is the same as in HashiCorp's Serf."""


class UnknownMember(ValueError):
    """No member has this name."""


class SerfOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of a Serf member. All times are in seconds."""

    name: str
    address: Address
    """Address at which other members reach this one."""
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    incarnation: int = 1
    """Incarnation number with which this node starts.

    If it is higher than in earlier runs, an attacker cannot replay messages of those runs.
    """
    unix_time: float = 0.0
    """Time of day at which this node is created. The limit of Lamport times depends on it."""
    timing: Timing = LAN
    merge_check: Callable[[Sequence[Member]], None]
    diagnose: Callable[[], tuple[int, str]] = lambda: (0, "")
    """Source of `Ack.unix_seconds` and `Ack.problem`. The protocol does not depend on them."""
    identity_tag: str = ""
    """Name of the tag that identifies a member in addition to its name.

    If a new member has the same value as a live member, `merge_check` gets both members together.
    """
    has_join_addresses: bool = False
    """Whether the caller has its own addresses for joining the cluster.

    If so, this node checks the name of a missing member before it reconnects, so that it never joins a different node that now
    has the member's address.
    """
    reconnect_timeout: float = 72 * 3600.0
    """Time after which a failed member is removed. Until then, this node tries to reconnect to it."""
    tombstone_timeout: float = 24 * 3600.0
    """Time after which a member that left is removed."""
    leave_propagate_delay: float = 3.0


class _RecentIntent(msgspec.Struct, frozen=True):
    """Latest join or leave intent about a node that is not in the member list: it is not known yet, or was removed."""

    status: MemberStatus
    time: int
    received_at: float


class Serf:
    """Serf protocol of one member. Raises `serf_messages.TagsTooLarge`."""

    def __init__(self, options: SerfOptions, protection: Protection, rng: random.Random, now: float) -> None:
        self._options = options
        self._rng = rng
        self._timers = Timers()
        self._clock = LamportClock()
        self._unix_offset = options.unix_time - now
        self._refused_time = 0
        """Latest received Lamport time that was above the limit, or 0."""
        self._refused_at = now
        """Time at which `_refused_time` arrived."""
        self._user_events: LamportRing[bytes] = LamportRing()
        """Digests of the recent user events."""
        self._recent_events: deque[UserEventMessage] = deque()
        self._recent_event_bytes = 0
        self._vivaldi = Vivaldi(rng)
        self._ack_payload: bytes | None = None
        self._members = MemberTable()
        self._identities: dict[str, str] = {}
        """Map from each value of the identity tag (`SerfOptions.identity_tag`) to the name of the member that has this value."""
        self._clusters: dict[str, str] = {}
        """Map from the name of each live member that has a `CLUSTER_TAG` to the value of that tag."""
        self._next_denial_at = now
        self._denial: Timer | None = None
        self._recent_intents: dict[str, _RecentIntent] = {}
        self._pruned: dict[str, _RecentIntent] = {}
        """Members that were recently removed by a leave intent with `prune`.

        Push/pulls list them, because another member may have missed that intent.
        """
        self._leaving: set[str] = set()
        """Names of the members that were leaving at the last call of `_check_leaving_members`."""
        self._events: list[Event] = []
        self._protection = protection
        self.after_keys_stored: AfterStored = lambda respond: respond("")
        """Hook with which a caller that stores the keyring delays the responses to key changes."""
        self._queries = Queries(self, protection, self._timers, rng, options.timing.gossip_interval)
        self.swim = Swim(
            options.name,
            options.address,
            encode_tags(options.tags),
            VSN,
            incarnation=options.incarnation,
            timing=options.timing,
            protection=protection,
            delegate=self,
            diagnose=options.diagnose,
            timers=self._timers,
            rng=rng,
            now=now,
        )
        self._intent_queue, self._query_queue, self._event_queue = (self.swim.create_queue() for _ in range(3))
        self.has_left = False
        """Whether `leave` is complete."""

    def start(self, now: float) -> None:
        """Start as the only member of a new cluster."""
        self.on_node_joined(self.swim.local_node, now)
        self.swim.start(now)
        self._timers.call_later(_REAP_INTERVAL, self._reap, now)
        self._timers.call_later(_RECONNECT_INTERVAL, self._reconnect, now)

    # --- Interface for the caller ---

    def receive_packet(self, data: bytes, source: Address, now: float) -> None:
        """Process a received packet. Never raises."""
        self.swim.receive_packet(data, source, now)

    def on_send_failed(self, destination: Address, now: float) -> None:
        self.swim.on_send_failed(destination, now)

    def accept_stream(self, source: Address) -> InboundStream:
        """Return the handler for an accepted stream."""
        return self.swim.accept_stream(source)

    def deadline(self) -> float:
        """Return the time at which `tick` must be called at the latest."""
        return self.swim.deadline()

    def tick(self, now: float) -> None:
        self.swim.tick(now)

    def take_packets(self) -> list[Packet]:
        return self.swim.take_packets()

    def take_streams(self) -> list[OutboundStream]:
        return self.swim.take_streams()

    def take_warnings(self) -> list[GossipWarning]:
        return self.swim.take_warnings()

    def _emit(self, event: Event) -> None:
        self._events.append(event)

    def take_events(self) -> list[Event]:
        events = self._events
        self._events = []
        return events

    # --- Interface for the agent ---

    def members(self, role: str | None = None) -> list[Member]:
        """Return all members, or those with this value of the tag `role`."""
        return self._members.list_all(role)

    def count_with_status(self, status: MemberStatus) -> int:
        return self._members.counts[status]

    def member(self, name: str) -> Member | None:
        member = self._members.get(name)
        return member.export() if member is not None else None

    def find_members(self, name: str) -> list[Member]:
        """Return the members that have this name, in any letter case."""
        return self._members.find_spellings(name)

    def local_member(self) -> Member:
        return self._members[self._options.name].export()

    def coordinate(self) -> Coordinate:
        return self._vivaldi.coordinate

    def coordinate_of(self, name: str) -> Coordinate | None:
        """Return the coordinate of a member that this node has probed itself, or None."""
        return self._vivaldi.coordinate if name == self._options.name else self._vivaldi.coordinate_of(name)

    def clocks(self) -> tuple[int, int, int]:
        """Return the last used Lamport times of members, user events and queries."""
        return self._clock.time - 1, self._user_events.clock.time - 1, self._queries.ring.clock.time - 1

    def queue_lengths(self) -> tuple[int, int, int]:
        """Return the number of queued intents, queries and user events."""
        return len(self._intent_queue), len(self._query_queue), len(self._event_queue)

    def stats(self) -> dict[str, str]:
        """Return the statistics that `consul info` shows."""
        return {
            "coordinate_resets": str(self._vivaldi.resets),
            "encrypted": str(self._protection.keyring is not None).lower(),
            "event_queue": str(len(self._event_queue)),
            "event_time": str(self._user_events.clock.time),
            "failed": str(self.count_with_status(MemberStatus.FAILED)),
            "health_score": str(self.swim.awareness.score),
            "intent_queue": str(len(self._intent_queue)),
            "left": str(self.count_with_status(MemberStatus.LEFT)),
            "member_time": str(self._clock.time),
            "members": str(len(self._members)),
            "query_queue": str(len(self._query_queue)),
            "query_time": str(self._queries.ring.clock.time),
            **({"probes_without_udp": str(count)} if (count := self.swim.probes_without_udp) else {}),
            **({"refused_time": str(self._refused_time)} if self._refused_time else {}),
        }

    def restore(self, snapshot: Snapshot) -> None:
        """Continue with the clocks of an earlier run, so that its user events are not delivered again.

        A clock above the limit starts anew, because no other member would accept its times.
        """
        times = dict(snapshot.clocks)
        for kind, time in snapshot.clocks.items():
            if time > find_max_time(self._options.unix_time):
                self.swim.warn("stored Lamport time is too high, resetting the clock", clock=kind, time=time)
                times[kind] = 0
        self._clock.witness(times["clock"])
        for ring, kind in ((self._user_events, "event-clock"), (self._queries.ring, "query-clock")):
            ring.clock.witness(times[kind])
            ring.min_time = times[kind] + 1

    def join(self, destination: Address) -> OutboundStream:
        """Return a push/pull stream that joins the cluster of `destination`.

        The caller runs the stream and then calls `broadcast_join`. Earlier user events are ignored.
        """
        return self.swim.join(destination, skip_events=True)

    def rejoin(self, destination: Address) -> OutboundStream:
        """Like `join`, for a cluster that this node was in before. Missed user events are delivered."""
        return self.swim.join(destination)

    def reconnect(self, name: str, address: Address) -> None:
        """Try to reconnect to a missing member.

        A node of another cluster may have the member's address by now. To avoid joining that node, a ping first checks the name
        at the address. The ping is skipped if this node is in no known cluster and `has_join_addresses` is false.
        """
        self.swim.reconnect(address, name if self._options.has_join_addresses or self._find_cluster() else "")

    def broadcast_join(self, now: float) -> None:
        """Broadcast a join intent, which overrides an earlier leave intent."""
        intent = JoinIntent(self._clock.tick(), self._options.name)
        self._handle_join_intent(intent, now)
        self._intent_queue.add(serf_messages.encode(intent), now)

    def update_tags(self, tags: dict[str, str], now: float) -> None:
        """Replace the tags of this node. Raises `serf_messages.TagsTooLarge`."""
        self.swim.update_meta(encode_tags(tags), now)
        self.on_node_updated(self.swim.local_node, now)

    def send_user_event(self, name: str, payload: bytes, coalesce: bool, now: float) -> None:
        """Send a user event to all members, including this one. Raises `UserEventTooLarge`."""
        if len(name.encode()) + len(payload) > USER_EVENT_LIMIT_BYTES:
            raise UserEventTooLarge(f"user event exceeds configured limit of {USER_EVENT_LIMIT_BYTES} bytes before encoding")
        event = UserEventMessage(self._user_events.clock.time, name, payload, coalesce)
        message = serf_messages.encode(event)
        if len(message) > USER_EVENT_LIMIT_BYTES:
            raise UserEventTooLarge(f"user event exceeds configured limit of {USER_EVENT_LIMIT_BYTES} bytes after encoding")
        self._handle_user_event(event)
        self._event_queue.add(message, now)

    def has_leave_intent(self, name: str) -> bool:
        """Return whether a node that is not in the member list was reported as left within the last minutes."""
        intent = self._recent_intents.get(name)
        return intent is not None and intent.status is MemberStatus.LEAVING

    def force_leave(self, name: str, prune: bool, now: float, *, allow_unknown: bool = False) -> None:
        """Force a failed member into the left state. `prune` also removes it. Raises `UnknownMember` without `allow_unknown`."""
        if name not in self._members and not allow_unknown:
            raise UnknownMember(f"No node found with name '{name}'")
        intent = LeaveIntent(self._clock.tick(), name, prune)
        self._handle_leave_intent(intent, now)
        self._intent_queue.add(serf_messages.encode(intent), now)

    def run_key_operation(
        self, operation: str, key: bytes, on_finished: Callable[[KeyResult], None], now: float, *, relay_factor: int = 0
    ) -> None:
        """Run one of `keys.OPERATIONS` on all members. Raises `KeyRefused`.

        `relay_factor` is the number of other members through which each response is sent again.
        """
        self._queries.send_key_query(operation, key, on_finished, now, relay_factor)

    # --- Leave ---

    def leave(self, now: float) -> None:
        """Leave the cluster gracefully. This takes several steps of up to a few seconds each, after which `has_left` is set.

        1. Broadcast a leave intent.  2. Broadcast SWIM's dead message.  3. Wait until other members have passed both on.
        """
        local_member = self._members[self._options.name]
        if local_member.status is not MemberStatus.ALIVE:
            return
        self._members.set_status(local_member, MemberStatus.LEAVING)
        intent = LeaveIntent(self._clock.tick(), local_member.name)
        local_member.status_ltime = intent.l_time
        if not self.swim.members.has_live_peers():
            self._leave_memberlist(now)
            return
        next_step = _run_once(self._leave_memberlist)
        self._intent_queue.add(serf_messages.encode(intent), now, on_finished=next_step)
        self._timers.call_later(_BROADCAST_TIMEOUT, next_step, now)

    def _leave_memberlist(self, now: float) -> None:
        alone = not self.swim.members.has_live_peers()
        next_step = _run_once(self._wait_for_propagation if not alone else self._finish_leave)
        self.swim.leave(next_step, now)
        self._timers.call_later(_BROADCAST_TIMEOUT, next_step, now)

    def _wait_for_propagation(self, now: float) -> None:
        self._timers.call_later(self._options.leave_propagate_delay, self._finish_leave, now)

    def _finish_leave(self, now: float) -> None:
        self.has_left = True

    # --- Delegate of SWIM: changes of nodes ---

    def on_node_joined(self, node: Node, now: float) -> None:
        self._pruned.pop(node.name, None)
        member = self._members.get(node.name)
        if member is None:
            member = self._members.add(node)
            self._members.set_status(member, self._apply_recent_intent(member))
        else:
            self._members.set_status(member, MemberStatus.ALIVE)
        self._update_member(member, node)
        self._emit(MemberJoined(member.export()))
        self._update_cluster(member, now)

    def _update_member(self, member: MemberState, node: Node) -> None:
        old_address = member.address
        old_identity = member.tags.get(self._options.identity_tag)
        self._forget_identity(member)
        self._members.set_node(member, node)
        identity = member.tags.get(self._options.identity_tag)
        if identity:
            self._identities[identity] = member.name
            if identity == old_identity and member.address != old_address:
                self._emit(MemberMoved(member.export(), old_address))

    def has_same_identity(self, meta: bytes, other: bytes) -> bool:
        identity = _read_tag(meta, self._options.identity_tag)
        return bool(identity) and identity == _read_tag(other, self._options.identity_tag)

    def _forget_identity(self, member: MemberState) -> None:
        identity = member.tags.get(self._options.identity_tag, "")
        if self._identities.get(identity) == member.name:
            del self._identities[identity]

    def _apply_recent_intent(self, member: MemberState) -> MemberStatus:
        intent = self._recent_intents.pop(member.name, None)
        if intent is None:
            return MemberStatus.ALIVE
        member.status_ltime = intent.time
        return intent.status

    def on_node_left(self, node: Node, now: float) -> None:
        member = self._members.get(node.name)
        if member is None:
            return
        member.left_at = now
        if member.status is MemberStatus.LEAVING:
            self._change_status(member, MemberStatus.LEFT, MemberLeft)
        elif member.status is MemberStatus.ALIVE:
            self._change_status(member, MemberStatus.FAILED, MemberFailed)
        self._update_cluster(member, now)

    def _change_status(self, member: MemberState, status: MemberStatus, event: type[MemberLeft] | type[MemberFailed]) -> None:
        self._members.set_status(member, status)
        self._emit(event(member.export()))

    def on_node_updated(self, node: Node, now: float) -> None:
        member = self._members.get(node.name)
        if member is not None:
            self._update_member(member, node)
            self._emit(MemberUpdated(member.export()))
            self._update_cluster(member, now)

    def on_name_conflict(self, node: Node, other: Address) -> None:
        member = self._members.get(node.name)
        if member is not None:
            self._emit(NameConflict(member.export(), other))

    def on_claim_refuted(self, now: float, *, outdated: bool) -> None:
        """Broadcast a join intent after SWIM has refuted a wrong message about this node, and emit `ClaimRefuted`.

        The wrong message may have come with a leave intent, which only a newer join intent overrides.
        """
        self._deny_leave(now)
        self._emit(ClaimRefuted(outdated))

    def _deny_leave(self, now: float) -> None:
        """Broadcast a join intent to show that this node has not left. At most one is sent per `_DENIAL_INTERVAL`."""
        if self._denial is None:
            self._denial = self._timers.call_later(self._next_denial_at - now, self._send_denial, now)

    def _send_denial(self, now: float) -> None:
        self._denial = None
        self._next_denial_at = now + _DENIAL_INTERVAL
        if self._members[self._options.name].status is MemberStatus.ALIVE:
            self.broadcast_join(now)

    def check_merge(self, nodes: Sequence[NodeRecord]) -> str | None:
        try:
            self._options.merge_check([self._to_member(node) for node in nodes if len(node.vsn) == VSN_SIZE])
        except (RefusedMerge, MalformedMessage) as error:
            return str(error)
        return None

    def check_newcomer(self, node: NodeRecord, now: float) -> str | None:
        try:
            newcomer = self._to_member(node)
            twin = self._find_twin(newcomer, now)
            self._options.merge_check([newcomer] if twin is None else [twin, newcomer])
        except (RefusedMerge, MalformedMessage) as error:
            return str(error)
        return None

    def _to_member(self, node: NodeRecord) -> Member:
        """Convert a node from a push/pull or an alive message to the `Member` that `merge_check` gets."""
        # A join may list thousands of members that this node knows already.
        known = self._members.get(node.name)
        tags = known.tags if known is not None and known.meta == node.meta else decode_tags(node.meta)
        status = MemberStatus.LEFT if node.state == NodeState.LEFT else MemberStatus.NONE
        return create_member(node.name, (format_ip(node.addr), node.port), tags, status, node.vsn)

    def _find_twin(self, newcomer: Member, now: float) -> Member | None:
        """Return the other live member whose identity tag has the same value as that of `newcomer`, or None.

        A member that was just reported as failed or left still counts as live, until it has had time to refute the report.
        """
        name = self._identities.get(newcomer.tags.get(self._options.identity_tag, ""), "")
        twin = self._members.get(name)
        if twin is None or name == newcomer.name:
            return None
        is_gone = twin.status in (MemberStatus.LEFT, MemberStatus.FAILED)
        if is_gone and now - twin.left_at > self._options.timing.refutation_time:
            return None
        return create_member(twin.name, twin.address, twin.tags, MemberStatus.ALIVE, twin.vsn)

    def ack_payload(self) -> bytes:
        if self._ack_payload is None:
            self._ack_payload = encode_payload(self._vivaldi.coordinate)
        return self._ack_payload

    def on_ping_completed(self, node: Node, round_trip: float, payload: bytes) -> None:
        self._vivaldi.observe(node.name, decode_payload(payload), round_trip)
        self._ack_payload = None

    # --- Separation of clusters ---

    def _find_cluster(self) -> str:
        """Return the cluster of this node, or an empty text if it is in none."""
        return self._clusters.get(self._options.name) or next(iter(self._clusters.values()), "")

    def _update_cluster(self, changed: MemberState, now: float) -> None:
        """Update the cluster of this node, and its `MEMBER_OF_TAG`, after a member has changed."""
        is_valid = 0 < len(changed.tags.get(CLUSTER_TAG, "").encode()) <= MAX_CLUSTER_BYTES
        if is_valid and changed.status in (MemberStatus.ALIVE, MemberStatus.LEAVING):
            self._clusters[changed.name] = changed.tags[CLUSTER_TAG]
        else:
            self._clusters.pop(changed.name, None)
        local = self._members[self._options.name]
        cluster = "" if CLUSTER_TAG in local.tags else self._find_cluster()
        if cluster != local.tags.get(MEMBER_OF_TAG, "") and local.status is MemberStatus.ALIVE:
            tags = {key: value for key, value in local.tags.items() if key != MEMBER_OF_TAG}
            self.update_tags(tags | {MEMBER_OF_TAG: cluster} if cluster else tags, now)

    def is_foreign(self, meta: bytes) -> bool:
        own = self._find_cluster()
        return bool(own) and (_read_tag(meta, CLUSTER_TAG) or _read_tag(meta, MEMBER_OF_TAG)) not in ("", own)

    def is_rebuilt(self, old_meta: bytes, meta: bytes) -> bool:
        return len({_read_tag(old_meta, CLUSTER_TAG), _read_tag(meta, CLUSTER_TAG)} - {""}) == 2

    def check_cluster(self, nodes: Sequence[NodeRecord]) -> str | None:
        own = self._find_cluster()
        key = CLUSTER_TAG.encode()
        live = (node for node in nodes if node.state in (NodeState.ALIVE, NodeState.SUSPECT) and key in node.meta)
        servers = {cluster: node.name for node in live if (cluster := _read_tag(node.meta, CLUSTER_TAG))}
        if not own or not servers or own in servers:
            return None
        ours = next(name for name, cluster in self._clusters.items() if cluster == own)
        theirs = next(iter(servers.values()))
        return (
            f"servers {ours!r} and {theirs!r:.256} belong to different clusters, which must not merge. Correct the addresses to "
            'join. To move an agent to the other cluster, stop it with "leave" and start it again, a server with an empty '
            "data_dir. It then loses its data."
        )

    # --- Delegate of SWIM: user messages ---

    def has_broadcasts(self) -> bool:
        return bool(len(self._intent_queue) or len(self._query_queue) or len(self._event_queue))

    def take_broadcasts(self, available: int, overhead: int, now: float) -> list[bytes]:
        messages: list[bytes] = []
        for queue in (self._intent_queue, self._query_queue, self._event_queue):
            taken = queue.take(available, overhead, now)
            available -= sum(len(message) + overhead for message in taken)
            messages += taken
        return messages

    def receive_message(self, data: bytes, source: Address, now: float) -> None:
        """Process a user message. Forwarded messages are sent unchanged, byte for byte."""
        if not data:
            raise MalformedMessage("user message is empty")
        kind = data[0]
        body = data[1:]
        if kind == SerfKind.LEAVE:
            if self._handle_leave_intent(self._unpack_timed(body, LeaveIntent, now), now):
                self._rebroadcast(self._intent_queue, data, now)
        elif kind == SerfKind.JOIN:
            if self._handle_join_intent(self._unpack_timed(body, JoinIntent, now), now):
                self._rebroadcast(self._intent_queue, data, now)
        elif kind == SerfKind.USER_EVENT:
            if self._handle_user_event(self._unpack_timed(body, UserEventMessage, now)):
                self._rebroadcast(self._event_queue, data, now)
        elif kind == SerfKind.QUERY:
            self.swim.counters["queries"] += 1
            self._queries.receive_query(self._unpack_timed(body, Query, now), data, now)
        elif kind == SerfKind.QUERY_RESPONSE:
            self.swim.counters["query responses"] += 1
            self._queries.receive_response(unpack(body, QueryResponse))
        elif kind == SerfKind.RELAY:
            self._queries.relay(body)
        else:
            raise MalformedMessage(f"unknown Serf message type {kind}")

    def _unpack_timed[Timed: (LeaveIntent, JoinIntent, UserEventMessage, Query)](
        self, body: bytes, message_type: type[Timed], now: float
    ) -> Timed:
        """Decode a message that has a Lamport time. Raises `MalformedMessage` if it is invalid or the time is too high."""
        message = unpack(body, message_type)
        if not self._admit_time(message.l_time, now):
            raise MalformedMessage(f"Lamport time {message.l_time} is above the limit; run 'discovery doctor' if this continues")
        return message

    def _admit_time(self, time: int, now: float) -> bool:
        """Return whether a received Lamport time is within the limit. If not, record it for the statistics."""
        if time <= find_max_time(now + self._unix_offset):
            return True
        self._refused_time = time
        self._refused_at = now
        return False

    def _rebroadcast(self, queue: BroadcastQueue, message: bytes, now: float) -> None:
        """Queue a received message for gossip. Drop it if it is too large for a packet.

        Such a message came over a stream, from a node with other limits.
        """
        if len(message) <= MAX_USER_MESSAGE_BYTES:
            queue.add(message, now)
        else:
            self.swim.counters["oversized messages"] += 1

    def _handle_leave_intent(self, intent: LeaveIntent, now: float) -> bool:
        """Process a leave intent. Return whether to forward it."""
        self._clock.witness(intent.l_time)
        member = self._members.get(intent.node)
        if member is None:
            return self._store_recent_intent(intent.node, MemberStatus.LEAVING, intent.l_time, now)
        if member.name == self._options.name and member.status is MemberStatus.ALIVE:
            self.swim.warn("refuting an older leave intent")
            self._deny_leave(now)
            return False
        if intent.l_time <= member.status_ltime:
            return False
        member.status_ltime = intent.l_time
        if member.status is MemberStatus.ALIVE:
            self._members.set_status(member, MemberStatus.LEAVING)
            if intent.prune:
                # Gossip may miss the member. If it lives, it must refute this before it is removed.
                self.send(serf_messages.encode(intent), member.address, member.name)
        elif member.status is MemberStatus.FAILED:
            self._change_status(member, MemberStatus.LEFT, MemberLeft)
        if intent.prune:
            self._prune(member, now)
        return True

    def _prune(self, member: MemberState, now: float) -> None:
        """Remove a member from the member list. If it is still leaving, first give it time to finish its leave."""
        if member.status is MemberStatus.LEAVING:
            delay = _BROADCAST_TIMEOUT + self._options.leave_propagate_delay
            self._timers.call_later(delay, lambda later: self._erase_unless_alive(member, later), now)
        else:
            self._erase_unless_alive(member, now)

    def _erase_unless_alive(self, member: MemberState, now: float) -> None:
        """Remove a member, unless it has refuted its leave."""
        if member.status is not MemberStatus.ALIVE and self._members.get(member.name) is member:
            self._erase(member)
            if len(self._pruned) < _MAX_INTENTS:
                self._pruned[member.name] = _RecentIntent(MemberStatus.LEFT, member.status_ltime, now)

    def _handle_join_intent(self, intent: JoinIntent, now: float) -> bool:
        """Process a join intent. Return whether to forward it."""
        self._clock.witness(intent.l_time)
        member = self._members.get(intent.node)
        if member is None:
            return self._store_recent_intent(intent.node, MemberStatus.ALIVE, intent.l_time, now)
        if intent.l_time <= member.status_ltime:
            return False
        member.status_ltime = intent.l_time
        if member.status is MemberStatus.LEAVING:
            self._members.set_status(member, MemberStatus.ALIVE)
        return True

    def _store_recent_intent(self, name: str, status: MemberStatus, time: int, now: float) -> bool:
        """Store an intent about an unknown node. Return whether to forward it."""
        if not is_valid_name(name):
            return False
        intent = self._recent_intents.get(name)
        if intent is not None and time <= intent.time:
            return False
        if intent is None and len(self._recent_intents) >= _MAX_INTENTS:
            self.swim.counters["forgotten intents"] += 1
            self._recent_intents.pop(next(iter(self._recent_intents)))
        self._recent_intents[name] = _RecentIntent(status, time, now)
        return True

    def _handle_user_event(self, event: UserEventMessage) -> bool:
        """Process a user event. Return whether it is new."""
        payload = event.payload or b""
        digest = hashlib.sha256(pack_value((event.name, payload))).digest()
        if not self._user_events.add_if_new(event.l_time, digest):
            return False
        self._recent_events.append(event)
        self._recent_event_bytes += _measure_event(event)
        while self._recent_event_bytes > _STATE_EVENT_BYTES:
            self._recent_event_bytes -= _measure_event(self._recent_events.popleft())
        self._emit(UserEvent(event.name, payload, event.l_time, event.coalesce))
        return True

    # --- Delegate of SWIM: push/pull ---

    def local_state(self, nodes: Sequence[Node]) -> bytes:
        """Return Serf's part of a push/pull: the state of `nodes`, and of the members that have left most recently.

        Members that are still leaving are omitted. The receiver would take their status times for the times of join intents, and
        would then ignore their leave intents as outdated.
        """
        names = {node.name: None for node in nodes} | self._select_left_members()
        members = [member for member in map(self._members.get, names) if member and member.status is not MemberStatus.LEAVING]
        push_pull_state = SerfState(
            l_time=self._clock.time,
            status_l_times={member.name: member.status_ltime for member in members},
            left_members=[member.name for member in members if member.status is MemberStatus.LEFT],
            event_l_time=self._user_events.clock.time,
            events=self._arrange_recent_events(),
            query_l_time=self._queries.ring.clock.time,
            pruned_members={name: intent.time for name, intent in self._pruned.items()},
        )
        return serf_messages.encode(push_pull_state)

    def _select_left_members(self) -> dict[str, None]:
        """Return the names of the members that have left most recently, as many as fit into a push/pull."""
        if not self.count_with_status(MemberStatus.LEFT):
            return {}
        left = [member for member in self._members.values() if member.status is MemberStatus.LEFT]
        left.sort(key=lambda member: -member.left_at)
        totals = accumulate(2 * len(member.name.encode()) + _ITEM_BYTES for member in left)
        return {member.name: None for member, total in zip(left, totals, strict=True) if total <= _STATE_LEFT_BYTES}

    def _arrange_recent_events(self) -> list[EventsAt | None]:
        """Return the recent user events in the slots of Serf's ring buffer. A slot has those of its latest time."""
        slots: list[EventsAt | None] = [None] * RING_SIZE
        for event in self._recent_events:
            slot = slots[event.l_time % RING_SIZE]
            if slot is None or slot.l_time != event.l_time:
                slot = slots[event.l_time % RING_SIZE] = EventsAt(event.l_time)
            slot.events.append(RecentEvent(event.name, event.payload or b""))
        return slots

    def merge_state(self, data: bytes, now: float, *, skip_events: bool) -> None:
        """Merge Serf's part of a received push/pull into the state of this node.

        A member in `left_members` is processed as a leave intent, and every other member as a join intent. With `skip_events`,
        user events and queries from before this push/pull are ignored.
        """
        if data[:1] != bytes((SerfKind.PUSH_PULL,)):
            raise MalformedMessage(f"unexpected type {data[:1].hex()} of the user state in a push/pull")
        remote = self._drop_high_times(unpack(data[1:], SerfState, max(_MIN_STATE_ITEMS, 4 * len(self._members))), now)
        self._witness_clocks(remote)
        left = set(remote.left_members)
        for name in remote.left_members:
            self._merge_left_member(name, remote.status_l_times.get(name, 0), now)
        for name, time in remote.status_l_times.items():
            if name not in left:
                self._handle_join_intent(JoinIntent(time, name), now)
        for name, time in remote.pruned_members.items():
            member = self._members.get(name)
            if member is not None and member.status in (MemberStatus.FAILED, MemberStatus.LEFT):
                # Like `_merge_left_member`, which may have given the member this very time.
                self._handle_leave_intent(LeaveIntent(time + 1, name, prune=True), now)
        if skip_events:
            self._user_events.min_time = max(self._user_events.min_time, remote.event_l_time)
            # This node has not seen earlier queries, so it could not recognize recorded ones, such as old key operations.
            self._queries.ring.min_time = max(self._queries.ring.min_time, remote.query_l_time)
        for slot in filter(None, remote.events):
            for event in slot.events:
                self._handle_user_event(UserEventMessage(slot.l_time, event.name, event.payload))

    def _drop_high_times(self, remote: SerfState, now: float) -> SerfState:
        """Return a push/pull without the parts whose Lamport times are above the limit.

        The rest is used, because Consul's agents accept any time, and could otherwise never join again.
        """

        def admit(time: int) -> bool:
            return self._admit_time(time, now)

        refused = {name for name, time in remote.status_l_times.items() if not admit(time)}
        return SerfState(
            l_time=remote.l_time if admit(remote.l_time) else 0,
            status_l_times={name: time for name, time in remote.status_l_times.items() if name not in refused},
            left_members=[name for name in remote.left_members if name not in refused],
            event_l_time=remote.event_l_time if admit(remote.event_l_time) else 0,
            events=[slot for slot in remote.events if slot and admit(slot.l_time)],
            query_l_time=remote.query_l_time if admit(remote.query_l_time) else 0,
            pruned_members={name: time for name, time in remote.pruned_members.items() if admit(time)},
        )

    def _witness_clocks(self, remote: SerfState) -> None:
        """Advance the Lamport clocks to those of another node. `remote` has the next times to use, not the last used ones."""
        for clock, time in (
            (self._clock, remote.l_time),
            (self._user_events.clock, remote.event_l_time),
            (self._queries.ring.clock, remote.query_l_time),
        ):
            if time > 0:
                clock.witness(time - 1)

    def _merge_left_member(self, name: str, time: int, now: float) -> None:
        """Merge a member that another node reports as left.

        The report has only the member's status time before the leave, so the leave is given the Lamport time `time + 1`.
        """
        member = self._members.get(name)
        if member is not None and member.status is MemberStatus.LEFT:
            self._clock.witness(time)
            member.status_ltime = max(member.status_ltime, time)
        else:
            self._handle_leave_intent(LeaveIntent(time + 1, name), now)

    # --- Interface for queries ---

    def sample_relays(self, count: int) -> list[Member]:
        """Return up to `count` random live members that can relay a query response, excluding this node.

        Return an empty list if the cluster has no more than `count` members.
        """
        candidates = [
            member
            for member in self._members.values()
            if member.status is MemberStatus.ALIVE and member.name != self._options.name and member.vsn[4] >= _RELAY_MIN_VERSION
        ]
        if len(self._members) < count + 1:
            return []
        return [member.export() for member in self._rng.sample(candidates, min(count, len(candidates)))]

    def alive_count(self) -> int:
        return self._members.counts[MemberStatus.ALIVE]

    def send(self, message: bytes, destination: Address, name: str) -> None:
        self.swim.send_user_message(message, destination, name)

    def broadcast_query(self, message: bytes, now: float) -> None:
        self._rebroadcast(self._query_queue, message, now)

    def on_keyring_changed(self) -> None:
        if self._protection.keyring is not None:
            self._emit(KeyringChanged(self._protection.keyring.keys))

    # --- Removing and reconnecting failed members ---

    def _find_lifetime(self, member: MemberState) -> float:
        """Return the seconds for which a member is kept after it has failed or left."""
        if member.status is not MemberStatus.FAILED:
            return self._options.tombstone_timeout if member.status is MemberStatus.LEFT else math.inf
        try:
            advertised = Duration.parse(member.tags.get(RECONNECT_TIMEOUT_TAG, "0s")).seconds
        except InvalidDuration:
            advertised = 0.0
        return advertised if advertised > 0 else self._options.reconnect_timeout

    def _reap(self, now: float) -> None:
        self._timers.call_later(_REAP_INTERVAL, self._reap, now)
        for member in list(self._members.values()):
            if member.name != self._options.name and now - member.left_at > self._find_lifetime(member):
                self._erase(member)
        self._recent_intents, self._pruned = (
            {name: intent for name, intent in intents.items() if now - intent.received_at <= _INTENT_LIFETIME}
            for intents in (self._recent_intents, self._pruned)
        )
        if now - self._refused_at > _REFUSAL_LIFETIME:
            self._refused_time = 0
        self._check_leaving_members()

    def _check_leaving_members(self) -> None:
        """Send each member that has been leaving for too long its leave intent, so that it refutes the intent if it stays.

        A leave takes a few seconds. But a node that has missed the return of a member still reports it as left in its push/pulls.
        The receiver then marks the live member as leaving. It tells no other node, so the member would never learn of this.
        """
        earlier = self._leaving
        self._leaving = set()
        for member in self._members.values():
            if member.status is MemberStatus.LEAVING and member.name != self._options.name:
                self._leaving.add(member.name)
                if member.name in earlier:
                    # Consul refutes only an intent that is newer than its own status time, which may equal ours.
                    intent = LeaveIntent(member.status_ltime + 1, member.name)
                    self.send(serf_messages.encode(intent), member.address, member.name)

    def _erase(self, member: MemberState) -> None:
        if self._members.get(member.name) is member:
            self._members.remove(member)
            self._forget_identity(member)
            self._clusters.pop(member.name, None)
            self._vivaldi.forget(member.name)
            self._emit(MemberReaped(member.export()))

    def _reconnect(self, now: float) -> None:
        """Try to reconnect to one failed member. The probability grows with the share of failed members."""
        self._timers.call_later(_RECONNECT_INTERVAL, self._reconnect, now)
        failed = [member for member in self._members.values() if member.status is MemberStatus.FAILED]
        if failed and self._rng.random() <= len(failed) / max(self.alive_count(), 1):
            member = self._rng.choice(failed)
            self.reconnect(member.name, member.address)


def _measure_event(event: UserEventMessage) -> int:
    """Return the bytes that an event needs in a push/pull, at most."""
    return len(event.name.encode()) + len(event.payload or b"") + _ITEM_BYTES


def _read_tag(meta: bytes, key: str) -> str:
    """Return the value of a tag in the metadata of a node. Empty if it is missing or the metadata is invalid."""
    try:
        return decode_tags(meta).get(key, "")
    except MalformedMessage:
        return ""


def _run_once(action: Callable[[float], None]) -> Callable[[float], None]:
    """Return a function that runs the action only at the first call."""
    remaining = [action]

    def run(now: float) -> None:
        while remaining:
            remaining.pop()(now)

    return run
