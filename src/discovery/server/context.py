"""The parts of a server that endpoints can use, both the core's endpoints and those that a feature's `rpc.py` installs."""

import logging
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from discovery.acl.resolver import Identities
from discovery.acl.settings import AccessOptions
from discovery.base.errors import DiscoveryError
from discovery.base.structs import name_field
from discovery.config.options import Options
from discovery.model.commands import Command
from discovery.model.query_results import QueryResult
from discovery.model.rpc.delegate import ArchiveSink
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryMeta, QueryOptions
from discovery.replication.memory import MemoryMonitor
from discovery.replication.replica import Replica
from discovery.replication.store_reader import StoreReader
from discovery.state.catalog_state import CatalogState
from discovery.state.growth import Watermark
from discovery.state.store import StateStore
from discovery.tasks import BackgroundTasks, authors, runtime
from discovery.telemetry import Metrics
from discovery.telemetry.instruments import Sample
from discovery.transport.dialer import Dialer
from discovery.transport.tls import Tls

from .access.call import CatalogRule, Rule
from .access.port import Protections
from .access.resolver import ServerIdentityResolver
from .comparisons import Comparisons
from .execution.blocking_queries import BlockingQueries
from .execution.datacenters import Datacenters
from .execution.dispatch import Dispatcher, Endpoint, LeaderLink
from .execution.filter_and_sort import FilterAndSort
from .execution.lock_delays import LockDelays
from .execution.sizes import RepeatedData
from .execution.store_reads import LongCatalogRead, LongRead, StoreRead
from .hooks import FeatureHooks
from .leader.access import AccessTask
from .leader.acl_replication import AclReplicator
from .leader.autopilot import Autopilot
from .leader.primary import Primary
from .members import Members
from .options import ServerOptions

T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class GroupContext:
    """Parts of one replica of a Raft group, and the functions that add RPC methods and tasks to it."""

    replica: Replica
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
    hooks: FeatureHooks = field(default_factory=FeatureHooks)
    repeated_data: RepeatedData = field(default_factory=RepeatedData)

    def add_read[Request: msgspec.Struct, Reply](
        self,
        method: Method[Request, Reply],
        get_field: Callable[[Reply], object],
        query: Callable[[StateStore, Request], QueryResult[Any]] | LongRead[Request],
        *,
        rule: Rule[Request, Reply],
        long: LongRead[Request] | None = None,
        filter_and_sort: FilterAndSort[Request, Reply] | None = None,
    ) -> None:
        """Add an RPC method that reads the store, with support for blocking queries and all consistency modes.

        The result of `query` becomes the reply's field that `get_field` selects. `long` is used instead of `query` for long
        lists. `filter_and_sort` applies the request's filter expression and its sorting by distance.
        """
        field = name_field(get_field)
        read = StoreRead(field, long=query) if isinstance(query, LongRead) else StoreRead(field, query, long)
        self.dispatcher.add(method, Endpoint(rule, read=replace(read, filter_and_sort=filter_and_sort), allow_stale=True))

    def add_catalog_read[Request: msgspec.Struct, Reply](
        self,
        method: Method[Request, Reply],
        get_field: Callable[[Reply], object],
        query: Callable[[CatalogState, Request], QueryResult[Any]] | LongCatalogRead[Request],
        *,
        rule: CatalogRule[Request, Reply],
        long: LongCatalogRead[Request] | None = None,
        filter_and_sort: FilterAndSort[Request, Reply] | None = None,
    ) -> None:
        """Add a method like `add_read` that gets only a `CatalogState`, and does not wait for an entry that changes only keys."""
        self.add_read(method, get_field, query, rule=rule, long=long, filter_and_sort=filter_and_sort)
        self.dispatcher.endpoints[method] = replace(self.dispatcher.endpoints[method], for_catalog=True)

    def add_write[Request: msgspec.Struct, R](
        self,
        method: Method[Request, R],
        validate: Callable[[Request], Command[R]],
        *,
        rule: Rule[Request, R],
        duration: Sample | None = None,
    ) -> None:
        """Add an RPC method that the leader turns into one log command. The command's result is the reply.

        `validate` returns the command or raises `InvalidRequest`. It must decide everything that depends on clocks, random
        numbers or options, because all servers must apply the command in the same way.
        """

        async def write(request: Request) -> R:
            return await self.propose(validate(request), duration)

        self.add_endpoint(method, write, rule=rule, is_write=True)

    def add_endpoint[Request: msgspec.Struct, Reply](
        self,
        method: Method[Request, Reply],
        handler: Callable[[Request], Awaitable[Reply]],
        *,
        rule: Rule[Request, Reply],
        any_server: bool = False,
        allow_stale: bool = False,
        is_write: bool = False,
        for_catalog: bool = False,
        duration: Sample | None = None,
    ) -> None:
        """Add an RPC method with its own handler. By default the leader executes it.

        With `any_server`, the server that receives a request executes it. With `allow_stale`, that server does so if the request
        allows stale data. `is_write` says that the reply is the result of a log command, so the leader need not confirm its
        leadership first. With `for_catalog`, the handler starts during an entry that changes only keys. It should then use
        `reader.catalog`, because `reader` still waits. `duration` records how long the handler takes.
        """
        timed = handler if duration is None else partial(_measure, handler, duration)
        endpoint = Endpoint(
            rule, timed, any_server=any_server, allow_stale=allow_stale, is_write=is_write, for_catalog=for_catalog
        )
        self.dispatcher.add(method, endpoint)

    async def propose[R](self, command: Command[R], duration: Sample | None = None, *, watermark: Watermark | None = None) -> R:
        """Execute a command on the leader, and return its result. Raises `NoLeader`, `OutcomeUnknown` and the command's error."""
        started = runtime.monotonic()
        result = await self.replica.propose(self.add_author(command), watermark)
        if duration is not None:
            duration.observe(runtime.monotonic() - started)
        if isinstance(result, DiscoveryError):
            raise result
        return result

    @staticmethod
    def add_author[R](command: Command[R]) -> Command[R]:
        """Return the command with its author set to that of the current request, if the command has a field for the author."""
        if hasattr(command, "author") and command.author is None and (author := authors.get_author()):
            return replace(command, author=author)
        return command

    def build_reply[ReplyT: QueryMeta, **Fields](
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
            last_contact=int(self.replica.freshness.last_contact() * 1e9),
            known_leader=self.replica.known_leader,
            consistency_level=request.name_consistency(),
        )


@dataclass(frozen=True, kw_only=True)
class ServerContext(GroupContext):
    """Parts of one server. Its group is the Raft group of the cluster."""

    options: ServerOptions
    agent_options: Options
    """The agent's configuration at its start, from which features read their own options."""
    identities: ServerIdentityResolver
    access_task: AccessTask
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
    is_called_by_server: Callable[[], bool]
    """Returns whether the current request comes from a server of this datacenter."""
    save_backup: Callable[[ArchiveSink], Awaitable[None]]
    """Writes an archive of the state of this server without requiring a token. Never call it for a client."""
    replace_state: Callable[[Iterator[bytes], Iterable[str]], Awaitable[None]]
    """Replaces the state by a verified snapshot, given its chunks and the capabilities that it uses. Only on the leader.

    It does not check any token.
    """
    load_feature: Callable[[Callable[[ServerContext], T]], Awaitable[T]]
    """Takes a feature's `rpc.install`, calls it unless the feature is installed already, and returns its result."""
    members: Members
    memory: MemoryMonitor
    protections: Protections
    comparisons: Comparisons


def answer[T](get: Callable[[], T]) -> Callable[[Any], Awaitable[T]]:
    """Return a handler whose reply does not depend on the request."""

    async def handle(_request: object) -> T:
        return get()

    return handle


async def _measure[T](handler: Callable[[Any], Awaitable[T]], duration: Sample, request: Any) -> T:
    started = runtime.monotonic()
    reply = await handler(request)
    duration.observe(runtime.monotonic() - started)
    return reply
