"""What a server offers to its endpoints: those of the core, and those that `install(server)` in a feature's `rpc.py` adds."""

import logging
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, Protocol, TypeVar

from msgspec.structs import replace

from discovery.acl.resolver import Identities
from discovery.acl.settings import AccessOptions
from discovery.config.options import Options
from discovery.model.authors import Author
from discovery.model.comparison import StateComparison
from discovery.model.delegate import ArchiveSink
from discovery.model.errors import DiscoveryError
from discovery.model.identifiers import Address, ServerId
from discovery.model.methods import Method, Reply, Request
from discovery.model.query import QueryResult
from discovery.model.records import DirEntry
from discovery.model.requests import Empty, QueryOptions
from discovery.model.server_members import ALIVE, Member, ServerMember
from discovery.state.store import StateStore
from discovery.tasks import BackgroundTasks, authors, runtime
from discovery.telemetry import Metrics
from discovery.telemetry.instruments import Sample
from discovery.transport.dialer import Dialer
from discovery.transport.listener import ChildProcesses
from discovery.transport.tls import Tls

from .access.call import Rule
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
from .replication.replica import Replica

T = TypeVar("T")


class Protection(Protocol):
    """Rules of a feature whose data must not be reachable through the server port or snapshots, or by joining as a server."""

    def find_restriction(self) -> Restriction | None:
        """Return the rule for callers of the server port, or None if they need no cluster id."""

    def check_snapshot(self, token: str) -> None:
        """Check a snapshot request that arrived at the server port. Raises `DiscoveryError`."""

    async def admit_snapshot(self, token: str, datacenter: str, *, via_socket_file: bool) -> str:
        """Return the token with which to execute a snapshot request of this agent's HTTP API. Raises `DiscoveryError`."""

    def may_join(self, server: ServerMember) -> bool:
        """Return whether the leader may add a server, and log why not. The feature must have `starts_on_server` for this."""

    def is_removed(self, server_id: ServerId) -> bool:
        """Return whether the Raft connections of a former server are refused."""


class OtherComparison(NamedTuple):
    """Result of the comparison in another Raft group, such as `range 7`. Its `id`s are those of the servers of the replicas."""

    name: str
    result: StateComparison
    repair: Callable[[str], Awaitable[None]]
    """Repairs the replica on the server with this ID if it differs. Raises `DiscoveryError`."""


async def _compare_nothing() -> list[OtherComparison]:
    return []


async def _do_nothing() -> None:
    """Return at once."""


@dataclass(kw_only=True)
class GroupContext:
    """Parts of one replica of a Raft group, and the functions that add RPC methods and tasks to it."""

    replica: Replica
    store: StateStore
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
    """Adds a task that runs while this replica leads. It starts again when it ends."""
    on_applied: list[Callable[[], None]] = field(default_factory=list)
    """Functions to call after each pass that applies log entries."""
    admit_write: Callable[[Iterable[DirEntry]], Awaitable[None]] | None = None
    """Waits until the leader may propose writes of these entries. A feature sets it to slow writers down."""
    assign_virtual_ips: Callable[[], Awaitable[None]] = _do_nothing
    """Waits until the services of the writes so far have their virtual IPs, if that is possible. The mesh sets it."""
    repeated_data: RepeatedData = field(default_factory=RepeatedData)

    def add_read(
        self,
        method: Method[Request, Any],
        field: str,
        query: Callable[[StateStore, Request], QueryResult[Any]] | LongRead,
        *,
        rule: Rule,
        long: LongRead | None = None,
        selection: Selection | None = None,
    ) -> None:
        """Add a blocking query of the store, with all consistency modes. Its result becomes the field `field` of the reply.

        `long` replaces `query` for long lists. `selection` applies the filter and the origin of a request.
        """
        read = StoreRead(field, long=query) if isinstance(query, LongRead) else StoreRead(field, query, long)
        self.dispatcher.add(method, Endpoint(rule, read=replace(read, selection=selection), allow_stale=True))

    def add_write(
        self, method: Method[Request, Any], validate: Callable[[Request], Any], *, rule: Rule, duration: Sample | None = None
    ) -> None:
        """Add a method that the leader turns into one command, whose result is the reply.

        `validate` returns the command or raises `InvalidRequest`. It decides all that depends on clocks, chance or options.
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
        rule: Rule,
        any_server: bool = False,
        allow_stale: bool = False,
        is_write: bool = False,
        duration: Sample | None = None,
    ) -> None:
        """Add a method that is neither a plain read nor a plain write. The leader executes it, with two exceptions.

        `any_server`: each server executes it itself. `allow_stale`: each does if the request allows stale data. `is_write`: the
        reply is the result of a command, so the leader needs no lease. `duration` measures the handler.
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
        """Return a command with the author of the current request, if it has that field."""
        if hasattr(command, "author") and command.author is None and (author := authors.get_author()):
            return replace(command, author=author)
        return command

    def build_reply(self, reply_type: Callable[..., T], request: QueryOptions, index: int, **fields: Any) -> T:
        """Return `reply_type(**fields)` with the fields of `QueryMeta`. `index` is the state index of the data, or 0."""
        return reply_type(
            index=index,
            last_contact=int(self.replica.last_contact() * 1e9),
            known_leader=self.replica.known_leader,
            consistency_level=request.name_consistency(),
            **fields,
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
    """None in the primary datacenter."""
    acl_replicator: AclReplicator | None
    """None in the primary datacenter, and without ACLs."""
    tls: Tls | None
    dialer: Dialer
    rng: random.Random
    members: Callable[[], Iterable[Member]]
    """Returns the members of the LAN pool."""
    list_servers: Callable[[], list[ServerMember]]
    """Returns the members that are accepted as servers of this datacenter. Any other member can have the tags of a server too."""
    set_gossip_tag: Callable[[str, str], None]
    """Sets a tag of this server in the LAN pool. An empty value removes it."""
    address_of: Callable[[ServerId], Address]
    """Returns the address at which Raft reaches a server, or an empty one."""
    name_of: Callable[[ServerId], str]
    """Returns the name of a server, or its address if gossip does not know it."""
    is_called_by_server: Callable[[], bool]
    """Returns whether the present request comes from a server of this datacenter."""
    save_backup: Callable[[ArchiveSink], Awaitable[None]]
    """Writes an archive of the state of this server without requiring a token. Never call it for a client."""
    replace_state: Callable[[Iterator[bytes], Iterable[str]], Awaitable[None]]
    """Restores a verified snapshot with these capabilities on the leader, without requiring a token."""
    load_feature: Callable[[str], Awaitable[Any]]
    """Installs the `rpc.py` of the feature with this name if necessary, and returns what its `install` returned."""
    child_processes: ChildProcesses
    """Add a process here to give it connections of the server port."""
    acl_deletions: Counter[tuple[str, str]] = field(default_factory=Counter)
    """Type and key of each ACL object whose deletion is proposed, but not applied yet."""
    on_reload: list[Callable[[Options], None]] = field(default_factory=list)
    """Functions to call with the agent's new configuration."""
    before_leave: list[Callable[[], Awaitable[None]]] = field(default_factory=list)
    """Functions to await before this server leaves the cluster, while it still does all its work. Each limits its own time."""
    get_comparison: Callable[[], StateComparison] = StateComparison
    """Returns the last comparison of the servers' states. It is empty unless this server leads."""
    compare_other_groups: Callable[[], Awaitable[list[OtherComparison]]] = _compare_nothing
    """Compares the replicas of each Raft group that a feature runs."""
    restart_without_log: Callable[[float], Awaitable[None]] | None = None
    """Makes the agent stop after some seconds, set its log and snapshots aside, and start again. None: it has no data directory.

    Raises `RequestFailed` if it could not start again.
    """
    command_authors: dict[str, Author | None] = field(default_factory=dict)
    """Authors of the commands for agents that are in progress, by the `switched_by` that their agents will send."""
    protections: list[Protection] = field(default_factory=list)
    uncertified_endpoints: dict[Method[Any, Any], Callable[[Any], Awaitable[Any]]] = field(default_factory=dict)
    """Handlers for agents that have no certificate yet, which check the token themselves. They need `starts_on_server`."""

    def find_restriction(self) -> Restriction | None:
        """Return the rule for callers of the server port, or None if they need no cluster id. At most one feature has one."""
        for protection in self.protections:
            if restriction := protection.find_restriction():
                return restriction
        return None

    def get_presented_id(self) -> str:
        """Return what this server presents to the others as its cluster id. Empty if none of them can require it."""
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
