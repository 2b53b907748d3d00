"""What all `ACL` methods have in common: permissions, blocking queries, and forwarding to the primary datacenter.

These methods check permissions themselves, because some of them depend on the token that is read.
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from discovery.acl.identity import ANONYMOUS_SECRET, Identity, TokenUnknown
from discovery.acl.permissions import ACL, Access
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import fold
from discovery.base.structs import name_field
from discovery.model import acl as a
from discovery.model.acl import TokenRow
from discovery.model.commands import AclDelete, AclRow, AclSet
from discovery.model.query_results import QueryResult
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryMeta, QueryOptions, Request
from discovery.server.access.call import READ, SELF_CHECKED, WRITE, after_write
from discovery.server.access.resolver import is_expired
from discovery.server.context import ServerContext
from discovery.state.acl import AccessControl
from discovery.state.containers.tables import with_indexes
from discovery.tasks import authors, runtime

from .acl_conditions import Conflict, Key, check_condition, find_target, identify, pin_to_content


class AclDisabled(DiscoveryError):
    status = 401
    kind = ErrorKind.ACL_DISABLED

    def __init__(self) -> None:
        super().__init__("ACL support disabled")


class AclService:
    """Shared functions for the handlers of the `ACL` methods on one server. All handlers raise `AclDisabled` if ACLs are off."""

    def __init__(self, server: ServerContext) -> None:
        self.server = server
        self.replicator = server.acl_replicator
        self.resolver = server.identities
        self.options = server.options.access
        self.datacenter = server.options.datacenter

    def add[Reply, RequestT: Request](
        self,
        method: Method[RequestT, Reply],
        handler: Callable[[AclService, RequestT], Awaitable[Reply]],
        *,
        allow_stale: bool = False,
        for_catalog: bool = False,
    ) -> None:
        """Add a method whose handler checks the permissions."""

        async def handle(request: RequestT) -> Reply:
            if not self.resolver.enabled:
                raise AclDisabled
            return await handler(self, request)

        for each in filter(None, (method, method.conditional)):
            self.server.add_endpoint(each, handle, rule=SELF_CHECKED, allow_stale=allow_stale, for_catalog=for_catalog)

    def add_read[ReplyT: QueryMeta, QueryT: QueryOptions](
        self,
        method: Method[QueryT, ReplyT],
        get_field: Callable[[ReplyT], object],
        read: Callable[[AccessControl, QueryT], QueryResult[Any]],
        access: Access | None = READ,
    ) -> None:
        """Add a blocking query whose result becomes one field of the reply. If `access` is None, it needs no permission."""
        field = name_field(get_field)

        async def handle(_: AclService, request: QueryT) -> ReplyT:
            result = await self.query(request, lambda acl, _: read(acl, request), access)
            return self.server.build_reply(method.reply_type, request, result.index, **{field: result.value})

        self.add(method, handle, allow_stale=True)

    def add_write[Reply, RequestT: Request](
        self, method: Method[RequestT, Reply], write: Callable[[AclService, RequestT], Awaitable[Reply]], *, in_primary: bool
    ) -> None:
        """Add a method that needs `acl:write`. With `in_primary`, other datacenters forward it to the primary datacenter."""

        async def handle(_: AclService, request: RequestT) -> Reply:
            if in_primary and not self.is_primary:
                return await self.forward_to_primary(method, request)
            await self.authorize(request, WRITE)
            return await write(self, request)

        self.add(method, handle)

    async def read[*Arguments, T](self, function: Callable[[AccessControl, *Arguments], T], *arguments: *Arguments) -> T:
        """Return `function(acl, *arguments)`, like `StoreReader.read`."""
        return await self.server.reader.catalog.read(lambda store: function(store.acl, *arguments))

    async def show_written[Row: AclRow, T](self, show: Callable[[AccessControl, Row], T], row: Row) -> T:
        """Return the reply to the request that has written `row`."""
        with after_write():
            return await self.read(show, row)

    @property
    def primary(self) -> str:
        """Primary datacenter, which owns policies, roles and global tokens."""
        return self.options.primary_datacenter or self.datacenter

    @property
    def is_primary(self) -> bool:
        return self.primary == self.datacenter

    @property
    def has_local_tokens(self) -> bool:
        """Whether this datacenter stores tokens. If it does not, all tokens are in the primary datacenter."""
        return self.is_primary or self.options.replicate_tokens

    async def authorize(self, request: Request, access: Access) -> Identity:
        """Return the identity of the caller, who needs `access` to the ACLs. Raises `TokenUnknown` and `PermissionDenied`."""
        if access is WRITE:
            # The leader has to create the built-in objects first.
            await self.server.access_task.wait_until_ready()
        identity = await self.resolver.resolve(request.token)
        identity.require(ACL, access)
        authors.set_token(identity.known_accessor, identity.description)
        return identity

    async def check(self, key: Key, condition: a.Condition | None) -> None:
        """Raise `Conflict` unless an object fulfills `condition`, and no change of it is on its way through the log."""
        if condition is not None:
            await self.read(check_condition, key, condition)
            if self.server.access_task.writes[key] or self.server.access_task.deletions[key]:
                raise Conflict(key)

    async def write[Row: AclRow](self, row: Row, condition: a.Condition | None = None) -> Row:
        """Store one ACL object, and return it as stored. Raises `DiscoveryError`, with status 409 if it is being deleted.

        `AclSet` creates an object that is missing. So an update that follows a deletion in the log would undo that deletion,
        although the object still existed when the update was checked. Callers must not `await` anything between their check and
        this call.
        """
        keys = [own := identify(row)]
        await self.check(own, condition)
        match row:
            case a.TokenRow():
                command = AclSet(tokens=[row])
                keys.append(("auth method", fold(row.auth_method)))
            case a.AclPolicy():
                command = AclSet(policies=[row])
            case a.AclRole():
                command = AclSet(roles=[row])
            case a.AuthMethod():
                command = AclSet(auth_methods=[row])
            case a.BindingRule():
                command = AclSet(binding_rules=[row])
        for kind, key in keys:
            if key and self.server.access_task.deletions[kind, key]:
                raise DiscoveryError(f"Cannot write: another request is deleting the {kind} {key}", status=409)
        self.server.access_task.writes[own] += 1
        try:
            (stored,) = await self.server.propose(command)
        finally:
            self.server.access_task.writes -= Counter([own])
        return with_indexes(row, stored.create_index, stored.modify_index)

    async def delete(self, command: AclDelete, condition: a.Condition | None = None) -> None:
        """Delete objects, and reject writes to them meanwhile. Raises `DiscoveryError`."""
        keys = Counter([
            *(("token", accessor) for accessor in command.tokens),
            *(("policy", key) for key in command.policies),
            *(("role", key) for key in command.roles),
            *(("auth method", fold(name)) for name in command.auth_methods),
            *(("binding rule", key) for key in command.binding_rules),
        ])  # fmt: skip
        for key in keys:
            await self.check(key, condition)
        self.server.access_task.deletions += keys
        try:
            await self.server.propose(command)
        finally:
            self.server.access_task.deletions -= keys

    def find_caller(self, acl: AccessControl, request: Request) -> TokenRow:
        """Return the caller's token from this server's state. Raises `TokenUnknown`."""
        token = acl.find_token(request.token or ANONYMOUS_SECRET)
        if token is None or is_expired(token, runtime.time()):
            raise TokenUnknown
        return token

    async def forward_to_primary[Reply, RequestT: Request](self, method: Method[RequestT, Reply], request: RequestT) -> Reply:
        """Execute a request in the primary datacenter.

        After a write, wait until the change has been replicated to this datacenter, so that the client can read it here.
        """
        assert self.server.primary is not None
        if isinstance(request, a.ConditionalRequest) and request.condition is not None:
            key = find_target(request)
            # Without copies, the client has read the token from the primary datacenter.
            if key[0] != "token" or self.has_local_tokens:
                await self.authorize(request, WRITE)
                request = replace(request, condition=await self.read(pin_to_content, key, request.condition))
        reply = await self.server.primary.call(method.select_variant(request), request)
        if method.write and self.replicator is not None:
            await self.replicator.catch_up(method, request, reply)
        return reply

    async def query[T](
        self,
        request: QueryOptions,
        read: Callable[[AccessControl, Identity | None], QueryResult[T]],
        access: Access | None = READ,
    ) -> QueryResult[T]:
        """Run a blocking query, and check the caller's `access` to the ACLs before each read, unless `access` is None."""

        async def run() -> QueryResult[T]:
            identity = None if access is None else await self.authorize(request, access)
            return await self.read(read, identity)

        return await self.server.blocking_queries.run_long(
            run, request.min_query_index, request.max_query_time / 1e9, for_catalog=True
        )


def summarize[StubT: msgspec.Struct](stub_type: type[StubT], row: object) -> StubT:
    """Return a `stub_type` with the fields of `row` that lists of tokens or policies show."""
    return stub_type(**{name: getattr(row, name) for name in stub_type.__struct_fields__})
