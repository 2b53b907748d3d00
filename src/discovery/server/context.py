"""The parts of a server that endpoints can use, both the core's endpoints and those that a feature's `rpc.py` installs."""

import logging
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, ParamSpec, Protocol, TypeVar

from msgspec.structs import replace

from discovery.acl.resolver import Identities
from discovery.acl.settings import AccessOptions
from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import Address, ServerId
from discovery.base.structs import name_field
from discovery.config.options import Options
from discovery.model.authors import Author
from discovery.model.query_results import QueryResult
from discovery.model.records import DirEntry
from discovery.model.rpc.delegate import ArchiveSink
from discovery.model.rpc.methods import Method, Reply, Request
from discovery.model.rpc.requests import Empty, QueryOptions
from discovery.model.rpc.state_comparison import StateComparison
from discovery.model.server_members import ALIVE, Member, ServerMember
from discovery.replication.replica import Replica
from discovery.replication.store_reader import StoreReader
from discovery.state.store import StateStore
from discovery.tasks import BackgroundTasks, authors, runtime
from discovery.telemetry import Metrics
from discovery.telemetry.instruments import Sample
from discovery.transport.dialer import Dialer
from discovery.transport.listener import ChildProcesses
from discovery.transport.tls import Tls

from .access.call import ReplyT, Rule
from .access.port import PENDING_ID, Restriction
from .access.resolver import ServerIdentityResolver
from .execution.blocking_queries import BlockingQueries
from .execution.datacenters import Datacenters
from .execution.dispatch import Dispatcher, Endpoint, LeaderLink
from .execution.lock_delays import LockDelays
from .execution.selection import Selection
from .execution.sizes import RepeatedData
from .execution.store_reads import LongRead, StoreRead
from .leader.access import AccessDuty
from .leader.acl_replication import AclReplicator
from .leader.autopilot import Autopilot
from .leader.primary import Primary
from .options import ServerOptions

T = TypeVar("T")
Fields = ParamSpec("Fields")


class Protection(Protocol):
    """Callbacks with which a feature keeps clients from reaching its data in ways that bypass the feature's own access checks.

    These ways are the server port, snapshots, and joining the cluster as a server.
    """

    def find_restriction(self) -> Restriction | None:
        """Return the rule for callers of the server port, or None if they need no cluster id."""

    def check_snapshot(self, token: str) -> None:
        """Check a snapshot request that arrived at the server port. Raises `DiscoveryError`."""

    async def admit_snapshot(self, token: str, datacenter: str, *, via_socket_file: bool) -> str:
        """Check a snapshot request from this agent's HTTP API, and return the token to execute it with.

        Raises `DiscoveryError`.
        """

    def may_join(self, server: ServerMember) -> bool:
        """Return whether the leader may add this server to the cluster, and log the reason if it may not.

        The feature must set `starts_on_server`, so that it is installed before servers join.
        """

    def is_removed(self, server_id: ServerId) -> bool:
        """Return whether the Raft connections of a former server are refused."""


class OtherComparison(NamedTuple):
    """Result of comparing the replicas of another Raft group, such as `range 7`.

    Each `id` in the result is the ID of the server that holds the replica.
    """

    name: str
    result: StateComparison
    repair: Callable[[str], Awaitable[None]]
    """Repairs the replica on the server with this ID if its state differs from the majority's. Raises `DiscoveryError`."""


async def _compare_nothing() -> list[OtherComparison]:
    return []


async def _do_nothing() -> None:
    """Do nothing. This is the default for a hook that a feature may replace."""


@dataclass(kw_only=True)
class GroupContext:
    """Parts of one replica of a Raft group, and the functions that add RPC methods and tasks to it."""

    replica: Replica
    store: StateStore
    reader: StoreReader
    blocking_queries: BlockingQueries
    dispatcher: Dispatcher
    lock_delays: LockDelays
    identities: Identities
    access: AccessOptions
    metrics: Metrics
    log: logging.Logger
    tasks: BackgroundTasks
    """Tasks that end when the replica stops."""
    add_leader_task: Callable[[Callable[[], Awaitable[None]]], None]
    """Adds a task that runs while this replica is the leader. If the task ends, it is started again."""
    on_applied: list[Callable[[], None]] = field(default_factory=list)
    """Functions to call after each pass that applies log entries."""
    admit_write: Callable[[Iterable[DirEntry]], Awaitable[None]] | None = None
    """Waits until the leader may propose writes of these entries. A feature sets it to slow writers down."""
    assign_virtual_ips: Callable[[], Awaitable[None]] = _do_nothing
    """Waits until the services registered so far have their virtual IPs, as far as possible. The mesh feature sets it."""
    repeated_data: RepeatedData = field(default_factory=RepeatedData)

    def add_read(
        self,
        method: Method[Request, Reply],
        get_field: Callable[[Reply], object],
        query: Callable[[StateStore, Request], QueryResult[Any]] | LongRead[Request],
        *,
        rule: Rule[Request, Reply],
        long: LongRead[Request] | None = None,
        selection: Selection[Request, Reply] | None = None,
    ) -> None:
        """Add an RPC method that reads the store, with support for blocking queries and all consistency modes.

        The result of `query` becomes the reply's field that `get_field` selects. `long` is used instead of `query` for long
        lists. `selection` applies the request's filter expression and its sorting by distance.
        """
        field = name_field(get_field)
        read = StoreRead(field, long=query) if isinstance(query, LongRead) else StoreRead(field, query, long)
        self.dispatcher.add(method, Endpoint(rule, read=replace(read, selection=selection), allow_stale=True))

    def add_write(
        self,
        method: Method[Request, Any],
        validate: Callable[[Request], Any],
        *,
        rule: Rule[Request, Any],
        duration: Sample | None = None,
    ) -> None:
        """Add an RPC method that the leader turns into one log command. The command's result is the reply.

        `validate` returns the command or raises `InvalidRequest`. It must decide everything that depends on clocks, random
        numbers or options, because all servers must apply the command in the same way.
        """

        async def write(request: Request) -> Any:
            result = await self.propose(validate(request), duration)
            return Empty() if method.reply_type is Empty else result

        self.add_endpoint(method, write, rule=rule, is_write=True)

    def add_endpoint(
        self,
        method: Method[Request, Reply],
        handler: Callable[[Request], Awaitable[Reply]],
        *,
        rule: Rule[Request, Reply],
        any_server: bool = False,
        allow_stale: bool = False,
        is_write: bool = False,
        duration: Sample | None = None,
    ) -> None:
        """Add an RPC method with its own handler. By default the leader executes it.

        With `any_server`, the server that receives a request executes it. With `allow_stale`, that server does so if the request
        allows stale data. `is_write` says that the reply is the result of a log command, so the leader need not confirm its
        leadership first. `duration` records how long the handler takes.
        """
        timed = handler if duration is None else partial(_measure, handler, duration)
        self.dispatcher.add(method, Endpoint(rule, timed, any_server=any_server, allow_stale=allow_stale, is_write=is_write))

    async def propose(self, command: Any, duration: Sample | None = None) -> Any:
        """Execute a command on the leader, and return its result. Raises `NoLeader`, `OutcomeUnknown` and the command's error."""
        started = runtime.monotonic()
        result = await self.replica.propose(self.add_author(command))
        if duration is not None:
            duration.observe(runtime.monotonic() - started)
        if isinstance(result, DiscoveryError):
            raise result
        return result

    @staticmethod
    def add_author(command: Any) -> Any:
        """Return the command with its author set to that of the current request, if the command has a field for the author."""
        if hasattr(command, "author") and command.author is None and (author := authors.get_author()):
            return replace(command, author=author)
        return command

    def build_reply(
        self,
        reply_type: Callable[Fields, ReplyT],
        request: QueryOptions,
        index: int,
        /,
        *values: Fields.args,
        **fields: Fields.kwargs,
    ) -> ReplyT:
        """Return `reply_type(**fields)` with the fields of `QueryMeta`. `index` is the state index of the data, or 0."""
        return replace(
            reply_type(*values, **fields),
            index=index,
            last_contact=int(self.replica.last_contact() * 1e9),
            known_leader=self.replica.known_leader,
            consistency_level=request.name_consistency(),
        )


@dataclass(kw_only=True)
class ServerContext(GroupContext):
    """Parts of one server. Its group is the Raft group of the cluster."""

    options: ServerOptions
    agent_options: Options
    """The agent's configuration at its start, from which features read their own options."""
    identities: ServerIdentityResolver
    access_duty: AccessDuty
    autopilot: Autopilot
    leader_link: LeaderLink
    datacenters: Datacenters
    primary: Primary | None
    """Link to the primary datacenter. None in the primary datacenter itself."""
    acl_replicator: AclReplicator | None
    """Task that copies ACL data from the primary datacenter. None in the primary datacenter itself, and without ACLs."""
    tls: Tls | None
    dialer: Dialer
    rng: random.Random
    members: Callable[[], Iterable[Member]]
    """Returns the members of the LAN pool."""
    list_servers: Callable[[], list[ServerMember]]
    """Returns the gossip members that are confirmed as servers of this datacenter.

    Tags alone prove nothing: anyone can copy them.
    """
    set_gossip_tag: Callable[[str, str], None]
    """Sets a tag of this server in the LAN pool. An empty value removes it."""
    address_of: Callable[[ServerId], Address]
    """Returns the address at which Raft reaches a server, or an empty one."""
    name_of: Callable[[ServerId], str]
    """Returns the name of a server, or its address if gossip does not know it."""
    is_called_by_server: Callable[[], bool]
    """Returns whether the current request comes from a server of this datacenter."""
    save_backup: Callable[[ArchiveSink], Awaitable[None]]
    """Writes an archive of the state of this server without requiring a token. Never call it for a client."""
    replace_state: Callable[[Iterator[bytes], Iterable[str]], Awaitable[None]]
    """Replaces the state by a verified snapshot, given its chunks and the capabilities that it uses. Only on the leader.

    It does not check any token.
    """
    load_feature: Callable[[str], Awaitable[Any]]
    """Installs the `rpc.py` of the feature with this name if necessary, and returns what its `install` returned."""
    child_processes: ChildProcesses
    """Registry of the child processes to which this server passes connections from its server port."""
    acl_deletions: Counter[tuple[str, str]] = field(default_factory=Counter)
    """Type and key of each ACL object whose deletion is proposed, but not applied yet."""
    on_reload: list[Callable[[Options], None]] = field(default_factory=list)
    """Functions to call with the agent's new configuration."""
    on_member_changed: list[Callable[[Member], None]] = field(default_factory=list)
    """Functions to call when a member of the LAN pool joins, fails, leaves or changes its tags."""
    before_leave: list[Callable[[], Awaitable[None]]] = field(default_factory=list)
    """Functions to await before this server leaves the cluster, while it is still fully working. Each needs its own timeout."""
    get_comparison: Callable[[], StateComparison] = StateComparison
    """Returns the last comparison of the servers' states. It is empty unless this server leads."""
    compare_other_groups: Callable[[], Awaitable[list[OtherComparison]]] = _compare_nothing
    """Compares the replicas of each Raft group that a feature runs."""
    restart_without_log: Callable[[float], Awaitable[None]] | None = None
    """Makes the agent stop after the given seconds, set its log and snapshots aside, and start again.

    It raises `RequestFailed` if the agent would be unable to start again. It is None if the agent has no data directory.
    """
    command_authors: dict[str, Author | None] = field(default_factory=dict)
    """Author of each command that is currently being sent to another node's agent.

    The key is the value that the agent will send as `switched_by` when it syncs the resulting change to the catalog.
    """
    protections: list[Protection] = field(default_factory=list)
    uncertified_endpoints: dict[Method[Any, Any], Callable[[Any], Awaitable[Any]]] = field(default_factory=dict)
    """RPC handlers for agents that have no certificate yet. Each handler checks the token itself.

    A feature that adds one must set `starts_on_server`.
    """

    def find_restriction(self) -> Restriction | None:
        """Return the rule that callers of the server port must present the cluster id, or None if the port is open to all.

        At most one feature sets such a rule.
        """
        for protection in self.protections:
            if restriction := protection.find_restriction():
                return restriction
        return None

    def get_presented_id(self) -> str:
        """Return the cluster id that this server sends with its calls to other servers, or `PENDING_ID` until it knows the id.

        Return an empty string if no feature can restrict the server port, so that no server requires the id.
        """
        return (self.replica.configuration.cluster_id or PENDING_ID) if self.protections else ""

    def find_other_servers(self) -> list[ServerMember]:
        """Return the other live servers of the datacenter."""
        return [server for server in self.list_servers() if server.status == ALIVE and server.id != self.options.node_id]


def answer(get: Callable[[], T]) -> Callable[[Any], Awaitable[T]]:
    """Return a handler whose reply does not depend on the request."""

    async def handle(_request: object) -> T:
        return get()

    return handle


async def _measure(handler: Callable[[Any], Awaitable[T]], duration: Sample, request: Any) -> T:
    started = runtime.monotonic()
    reply = await handler(request)
    duration.observe(runtime.monotonic() - started)
    return reply
