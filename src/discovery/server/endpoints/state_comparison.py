"""Comparison of the states of all servers after the same log entry, and the repair of a server that differs.

Raft keeps the logs equal only as long as servers keep what they have stored, and it never looks at the states. So the leader
regularly asks each server for *digests*, which are hashes of its tables (`state_digests.py`), and keeps the result in memory.
Each Raft group compares its own replicas, and the leader of the main group combines the results.

To repair a server is to restart it without its log, so the rule for lost logs applies (`raft/core.py`). The server then receives
the leader's state. So the leader must be among the majority that agrees, or else hands over its leadership first.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial, reduce
from hashlib import sha256
from typing import Final, Protocol

from msgspec.structs import replace

from discovery.base.errors import DiscoveryError, InvalidRequest, NoLeader, RequestFailed
from discovery.base.identifiers import ServerId, fold
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty
from discovery.model.rpc.state_comparison import (
    AGREES,
    DIFFERS,
    UNKNOWN,
    CaptureReply,
    ComparedServer,
    DigestRequest,
    RepairRequest,
    StateComparison,
)
from discovery.replication.timestamps import current_time
from discovery.server.access.call import OPERATOR_READ, OPERATOR_WRITE, SERVERS_ONLY
from discovery.server.comparisons import OtherComparison
from discovery.server.context import GroupContext, ServerContext, answer
from discovery.tasks import runtime
from discovery.telemetry import fields

from .state_digests import RELEASE, WAIT_SECONDS, StateDigests

Digests = Mapping[str, str]

FIRST_SECONDS: Final = 60.0
"""Time from an election to the first comparison."""
INTERVAL_SECONDS: Final = 300.0
_PAUSE_FACTOR: Final = 30
"""Minimum pause between two comparisons of the servers' states, as a multiple of the time that the first one took."""
_MAX_PAUSE_SECONDS: Final = 3600.0
_MAX_ATTEMPTS: Final = 5
_MAX_DIGEST_CALLS: Final = 120
"""Maximum number of calls that wait for one server's digests, in case its computation never ends."""
_RESTART_SECONDS: Final = 1.0
"""Delay before a server restarts for a repair, so that the response to the repair request can still pass through it."""


class Send(Protocol):
    async def __call__[Reply](self, server_id: ServerId, method: Method[DigestRequest, Reply], request: DigestRequest) -> Reply:
        """Execute a request on another replica. Raises `DiscoveryError`."""


class GroupComparer:
    """Compares and repairs the replicas of one Raft group. Each replica has one instance.

    The leader calls `compare` and `rebuild` while it holds `lock`. `restart` makes this replica start again without its log.
    """

    def __init__(
        self, group: GroupContext, *, send: Send, name_of: Callable[[ServerId], str], restart: Callable[[], Awaitable[None]]
    ) -> None:
        self._group = group
        self._replica = group.replica
        self._send = send
        self._name_of = name_of
        self._restart = restart
        self._digests = StateDigests(group)
        self.lock = asyncio.Lock()
        group.add_endpoint(methods.STATUS_CAPTURE, self._digests.capture, rule=SERVERS_ONLY, any_server=True)
        group.add_endpoint(methods.STATUS_DIGEST, self._digests.read, rule=SERVERS_ONLY, any_server=True)
        group.add_endpoint(methods.STATUS_REBUILD, self._start_again, rule=SERVERS_ONLY, any_server=True)

    async def compare(self) -> StateComparison:
        """Compare the states of all replicas at a log entry that includes all writes before this call. Raises `NoLeader`."""
        request, outcomes = await self._capture_all()
        captured = [server_id for server_id, reason in outcomes.items() if not reason]
        results = await _collect(captured, lambda server_id: self._read_digests(server_id, request))
        await self._replica.barriers.confirm_leadership()
        comparison = self._evaluate(request.raft_index, {**outcomes, **results})
        for each in comparison.servers:
            if each.status == DIFFERS:
                self._group.log.error(
                    'state of a server differs at the same index, run "discovery operator state compare"',
                    extra=fields(server=each.node, index=request.raft_index, tables=",".join(each.tables)),
                )
        return comparison

    async def _capture_all(self) -> tuple[DigestRequest, dict[ServerId, str]]:
        """Make all servers take a copy of their state at the same log entry.

        Return the request that names the entry, and for each server an error text, which is empty on success.

        The first attempt names the leader's last entry. While clients write, a server may have applied later entries before the
        request arrives. The next attempt then names a future entry. If the writes pause and the log does not reach that entry,
        the following attempt names the last entry again.
        """
        replica = self._replica
        lead = 0
        for _ in range(_MAX_ATTEMPTS):
            if not replica.leader_ready:
                raise NoLeader
            last_index = replica.last_index
            request = DigestRequest(raft_index=last_index + lead, cluster_id=replica.configuration.cluster_id)
            peers = [peer.id for peer in replica.configuration.servers]
            replies = await _collect(peers, partial(self._call, methods.STATUS_CAPTURE, request))
            missed = [each.applied_index for each in replies.values() if not isinstance(each, str) and not each.is_captured]
            if max(missed, default=0) > request.raft_index:
                lead = 2 * (max(missed) - last_index)
            elif replica.last_index < request.raft_index:
                lead = 0
            else:
                break
        return request, {server_id: _explain_capture(reply, request) for server_id, reply in replies.items()}

    async def _read_digests(self, server_id: ServerId, request: DigestRequest) -> Digests:
        for _ in range(_MAX_DIGEST_CALLS):
            if digests := (await self._call(methods.STATUS_DIGEST, request, server_id)).digests:
                return digests
        raise RequestFailed("it has not finished its digest in time")

    async def _call[Reply](self, method: Method[DigestRequest, Reply], request: DigestRequest, server_id: ServerId) -> Reply:
        """Execute a request on a server, which may be this one. Raises `DiscoveryError`."""
        election_timeout = self._replica.timings.election_timeout
        if server_id == self._replica.server_id:
            handler = self._group.dispatcher.endpoints[method].handler
            assert handler is not None
            reply: Reply = await handler(request)
            return reply
        if self._replica.is_leader and self._replica.seconds_since_contact(server_id) > election_timeout:
            raise RequestFailed("it does not reply to the leader")
        try:
            async with asyncio.timeout(WAIT_SECONDS + election_timeout):
                return await self._send(server_id, method, request)
        except NoLeader, TimeoutError:
            raise RequestFailed("it does not reply to the leader") from None

    def _evaluate(self, raft_index: int, outcomes: Mapping[ServerId, Digests | str]) -> StateComparison:
        """Return which servers agree with the majority. `outcomes` has each server's digests, or the reason why it has none."""
        peers = self._replica.configuration.servers
        digests = {peer.id: found for peer in peers if not isinstance(found := outcomes.get(peer.id, ""), str)}
        majority = _find_majority(digests, self._replica.configuration.voters())
        servers = []
        for peer in peers:
            server = ComparedServer(id=peer.id, node=self._name_of(peer.id), voter=peer.voter)
            if (own := digests.get(peer.id)) is None:
                servers.append(replace(server, status=UNKNOWN, reason=outcomes.get(peer.id, "it has just been added")))
                continue
            others = [majority] if majority else digests.values()
            tables = sorted({name for other in others for name in {*own, *other} if own.get(name) != other.get(name)})
            servers.append(replace(server, status=DIFFERS if tables else AGREES, digest=_combine(own), tables=tables))
        return StateComparison(raft_index=raft_index, time=current_time(), has_majority=bool(majority), servers=servers)

    async def rebuild(self, comparison: StateComparison, server_id: str) -> None:
        """Make a replica that differs from the majority in the last `comparison` start again without its log."""
        replica = self._replica
        order = DigestRequest(raft_index=comparison.raft_index, cluster_id=replica.configuration.cluster_id)
        agreeing = [ServerId(each.id) for each in comparison.servers if each.status == AGREES and each.voter]
        if replica.server_id not in agreeing:
            await replica.transfer_leadership(max(agreeing, key=lambda voter: replica.followers.find_progress(voter)[0]))
        await self._call(methods.STATUS_REBUILD, order, ServerId(server_id))

    async def _start_again(self, request: DigestRequest) -> Empty:
        """Restart this replica without its log, if the request refers to the last comparison. Raises `DiscoveryError`."""
        await self._digests.read(request)
        if not request.cluster_id:
            raise RequestFailed("the server cannot be repaired, because it has no cluster id")
        await self._restart()
        return Empty()


class StateComparer:
    """Operator endpoints and leader task that compare the states of the servers.

    The result for a server includes its replicas of other Raft groups. `restart_without_log` makes the agent stop after the
    given seconds, set its log and snapshots aside, and start again. It is None without a data directory.
    """

    def __init__(self, server: ServerContext, restart_without_log: Callable[[float], Awaitable[None]] | None) -> None:
        self._server = server
        self._replica = server.replica
        self._main = GroupComparer(server, send=self._send, name_of=server.members.name_of, restart=self._restart)
        self._restart_without_log = restart_without_log
        self._results = server.comparisons

    def install(self) -> None:
        server = self._server
        server.add_endpoint(methods.OPERATOR_STATE_COMPARISON, answer(self._results.get_current), rule=OPERATOR_READ)
        server.add_endpoint(methods.OPERATOR_STATE_COMPARE, lambda _request: self._compare(), rule=OPERATOR_WRITE)
        server.add_endpoint(methods.OPERATOR_STATE_REPAIR, self._repair, rule=OPERATOR_WRITE)
        server.add_leader_task(self._compare_regularly)
        server.metrics.state_differing_servers.read = lambda: sum(
            each.status == DIFFERS for each in self._results.get_current().servers
        )

    async def _compare_regularly(self) -> None:
        # The result of an earlier term may name a server that another leader has repaired.
        self._results.last = StateComparison()
        await asyncio.sleep(FIRST_SECONDS)
        while True:
            started = runtime.monotonic()
            if len(self._replica.configuration.servers) > 1:
                await self._compare()
            seconds = runtime.monotonic() - started
            await asyncio.sleep(min(max(INTERVAL_SECONDS, _PAUSE_FACTOR * seconds), _MAX_PAUSE_SECONDS))

    async def _compare(self) -> StateComparison:
        async with self._main.lock:
            await self._compare_groups()
            return self._results.last

    async def _compare_groups(self) -> tuple[StateComparison, list[OtherComparison]]:
        """Compare the main Raft group and all other groups, store the combined result, and return the parts.

        Raises `NoLeader`.
        """
        others = [each for compare in self._results.other_groups for each in await compare()]
        main = await self._main.compare()
        self._results.last = reduce(_include, others, main)
        return main, others

    async def _repair(self, request: RepairRequest) -> ComparedServer:
        """Compare the states, and rebuild those replicas on the requested server that differ from the majority of their group."""
        async with self._main.lock:
            main, others = await self._compare_groups()
            target = select_for_repair(self._results.last, request.node)
            for other in others:
                await other.repair(target.id)
            if any(each.id == target.id and each.status == DIFFERS for each in main.servers):
                await self._main.rebuild(main, target.id)
        return target

    async def _send[Reply](self, server_id: ServerId, method: Method[DigestRequest, Reply], request: DigestRequest) -> Reply:
        return await self._server.leader_link.call(self._server.members.address_of(server_id), method, request)

    async def _restart(self) -> None:
        if self._restart_without_log is None:
            raise RequestFailed("the server cannot be repaired, because it has no data directory")
        await self._restart_without_log(_RESTART_SECONDS)


def _include(comparison: StateComparison, other: OtherComparison) -> StateComparison:
    """Merge another Raft group's comparison into `comparison`. Each server gets the worse of its two results."""
    servers = {each.id: each for each in comparison.servers}
    for replica in other.result.servers:
        if (server := servers.get(replica.id)) is None:
            continue
        if replica.status == DIFFERS:
            tables = [*server.tables, *(f"{table} of {other.name}" for table in replica.tables)]
            servers[server.id] = replace(server, status=DIFFERS, tables=tables)
        elif replica.status == UNKNOWN and server.status == AGREES:
            servers[server.id] = replace(server, status=UNKNOWN, reason=f"its replica of {other.name}: {replica.reason}")
    is_undecided = not other.result.has_majority and any(each.status == DIFFERS for each in other.result.servers)
    return replace(comparison, has_majority=comparison.has_majority and not is_undecided, servers=list(servers.values()))


def select_for_repair(comparison: StateComparison, name_or_id: str) -> ComparedServer:
    """Return the comparison result of the server to repair.

    A repair needs two things: a majority of the voters has the same state, and this server's state differs from it. Raises
    `InvalidRequest` otherwise.
    """
    target = next((each for each in comparison.servers if fold(name_or_id) in (fold(each.id), fold(each.node))), None)
    if target is None:
        raise InvalidRequest(f'server "{name_or_id}" was not found in the Raft configuration; expected a node name or an ID')
    if target.status == UNKNOWN:
        raise InvalidRequest(f"server {target.node} is not repaired, because it was not compared: {target.reason}")
    if target.status == AGREES:
        raise InvalidRequest(f"server {target.node} is not repaired, because it does not differ")
    if not comparison.has_majority:
        raise InvalidRequest(
            f"server {target.node} is not repaired, because no majority of the voters has the same state. Start all servers and "
            "try again, or see docs/operations/troubleshooting.md"
        )
    return target


def _find_majority(digests: Mapping[ServerId, Digests], voters: Collection[ServerId]) -> Digests | None:
    """Return the digests that more than half of all voters have, or None."""
    counts = Counter(_combine(digests[voter]) for voter in voters if voter in digests)
    return next((each for each in digests.values() if 2 * counts[_combine(each)] > len(voters)), None)


def _combine(digests: Digests) -> str:
    return sha256(repr(sorted(digests.items())).encode()).hexdigest()[:16]


def _explain_capture(reply: CaptureReply | str, request: DigestRequest) -> str:
    if isinstance(reply, str):
        return reply
    if reply.release != RELEASE:
        return f"it runs {reply.release}, and the leader {RELEASE}"
    return "" if reply.is_captured else f"it was at index {reply.applied_index}, expected {request.raft_index}"


async def _collect[T](server_ids: list[ServerId], call: Callable[[ServerId], Awaitable[T]]) -> dict[ServerId, T | str]:
    """Call all servers at once. Return the result of each, or the text of its error."""

    async def try_call(server_id: ServerId) -> T | str:
        try:
            return await call(server_id)
        except DiscoveryError as error:
            return error.text

    return dict(zip(server_ids, await asyncio.gather(*map(try_call, server_ids)), strict=True))
