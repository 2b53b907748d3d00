"""The types `Rule`, which says what an RPC method requires of a token, and `Call`, the request that a rule examines."""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import repeat
from typing import Any, Final, Generic, Never, NoReturn, TypeVar

import msgspec
from msgspec.structs import replace

from discovery.acl.identity import Identity
from discovery.acl.instances import authorize_imports
from discovery.acl.permissions import OPERATOR, Access, Permission
from discovery.base.errors import NoLeader, OutcomeUnknown
from discovery.base.structs import name_field
from discovery.model.rpc.requests import QueryMeta, QueryOptions, QuerySource
from discovery.model.server_members import Member
from discovery.replication.store_reader import StoreReader
from discovery.state.catalog_state import CatalogState
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore
from discovery.tasks import in_batches, map_in_batches
from discovery.wire import go_msgpack

READ: Final = Access.READ
WRITE: Final = Access.WRITE


_CALLER_FIELDS: Final[dict[str, Any]] = {
    **{name: getattr(QueryOptions(), name) for name in QueryOptions.__struct_fields__ if name != "filter"},
    "source": QuerySource(),
}
"""Fields of a request that do not affect which data is read, each with its empty value.

Sorting by distance is among them, because a list is sorted after it has been read.
"""


def identify_query(request: Any) -> bytes:
    """Return bytes that are equal for requests of one method that select the same data."""
    return go_msgpack.encode(
        replace(request, **{name: empty for name, empty in _CALLER_FIELDS.items() if hasattr(request, name)})
    )


class Call[Request](msgspec.Struct, frozen=True):
    """A request with the identity of its valid token.

    `requires_key_list` says whether listing keys needs the access `list` (`enable_key_list_policy`).
    A function that ignores the request takes a `Call[object]`.
    """

    identity: Identity
    request: Request
    reader: StoreReader
    requires_key_list: bool
    members: Callable[[], Iterable[Member]]
    """Returns the members of the LAN pool."""

    def for_imports(self) -> Call[Request]:
        """Return this call with the permissions that its token has for the data of cluster peers."""
        return replace(self, identity=replace(self.identity, authorizer=authorize_imports(self.identity.authorizer)))

    def allows(self, resource: str, access: Access, name: str = "") -> bool:
        return self.identity.authorizer.allows(resource, access, name)

    def require(self, resource: str, access: Access, name: str = "") -> None:
        """Raise `PermissionDenied` if the token does not have this permission."""
        self.identity.require(resource, access, name)

    def require_stored(self, resource: str, access: Access, name: str, requested: str = "") -> None:
        """Raise `PermissionDenied` if the token does not have this permission for a name that was looked up in the store.

        The error contains the name only if it equals the `requested` name, so that it reveals nothing new.
        """
        self.identity.require_stored(resource, access, name, requested)

    def refuse(self, resource: str, access: Access, name: str = "", *, is_prefix: bool = False) -> NoReturn:
        """Raise `PermissionDenied` for a missing permission."""
        raise self.identity.denial(Permission(resource, access, name, is_prefix))

    def sees_all(self, resources: Iterable[str]) -> bool:
        """Return whether the token may read all objects of these resource types, so that a list of them needs no filter."""
        return all(map(self.identity.authorizer.allows_all, resources, repeat(READ)))

    def mark_filtered[ReplyT: QueryMeta](self, reply: ReplyT) -> ReplyT:
        """Return `reply`, marked as filtered by ACLs."""
        return self.report_filtering(reply, True)

    def report_filtering[ReplyT: QueryMeta](self, reply: ReplyT, is_filtered: bool) -> ReplyT:
        """Return `reply` with `results_filtered_by_acls` set to `is_filtered`, or to False if the request has no token."""
        is_reported = is_filtered and not self.identity.is_anonymous
        return reply if reply.results_filtered_by_acls == is_reported else replace(reply, results_filtered_by_acls=is_reported)


def _allow(_store: CatalogState, _call: Call[object]) -> None:
    """Accept every request with a valid token."""


# A rule for a base type serves all its subtypes. mypy would not infer that from type parameters.
Request_contra = TypeVar("Request_contra", contravariant=True)
Reply_co = TypeVar("Reply_co", covariant=True)


class Rule(msgspec.Struct, Generic[Request_contra, Reply_co], frozen=True, kw_only=True):  # noqa: UP046
    """Access rule for one RPC method.

    - `check` raises `PermissionDenied` if the token may not make the request.
    - `find_refusals` checks long requests in steps. It may raise `PermissionDenied` too. If single operations
      are rejected, it returns the reply that lists them. Otherwise it returns None.
    - `prepare` returns the request to execute, if `filter` or the endpoint needs a different one than the client sent.
    - `filter` removes from a reply what the token may not see. It can await, so it reads through `Call.reader`.
    - `may_hide` is for queries that select by a name or value. Reporting that `filter` has removed something would confirm that
      the guessed name exists. So the reply reports what `may_hide` returns instead: whether the token's rules could hide a
      result. It returns None if the query cannot be used for such a guess.
    - `redact` removes hidden names from the text of an `InvalidRequest` that the endpoint raises.
    - `any_token`: every valid token may call the method. The endpoint leaves out what the token may not see.
    - `is_open`: anyone may call the method, and not even the token is checked.
    - `servers_only`: only servers of this datacenter may call the method.
    - `checks_itself`: the endpoint checks the token, because the permission depends on the object that it finds. This applies to
      the ACL methods.
    - `keeps_index`: the reply keeps its own index. Normally the index of a filtered reply is raised to that of the last change to
      the token's permissions. That is disabled for a method that never waits, or whose index is a position in the change feed
      or belongs to another Raft group.
    """

    check: Callable[[StateStore, Call[Request_contra]], None] = _allow
    find_refusals: Callable[[StateStore, Call[Request_contra]], Steps[Reply_co | None]] | None = None
    filter: Callable[[Call[Request_contra], Reply_co], Awaitable[Reply_co]] | None = None
    prepare: Callable[[StateStore, Call[Request_contra]], Request_contra] | None = None
    may_hide: Callable[[StateStore, Call[Request_contra]], bool | None] | None = None
    redact: Callable[[Call[Request_contra], str], str] | None = None
    any_token: bool = False
    is_open: bool = False
    servers_only: bool = False
    checks_itself: bool = False
    keeps_index: bool = False

    def __post_init__(self) -> None:
        has_checks = bool(self.check is not _allow or self.find_refusals or self.filter)
        if has_checks + self.any_token + self.is_open + self.servers_only + self.checks_itself != 1:
            raise ValueError("a rule must either check or filter, or be one of ANY_TOKEN, OPEN, SERVERS_ONLY and SELF_CHECKED")


class CatalogRule(Rule[Request_contra, Reply_co], frozen=True, kw_only=True):
    """Rule whose functions need no keys or sessions, and so do not wait for an entry that changes only keys."""

    check: Callable[[CatalogState, Call[Request_contra]], None] = _allow
    prepare: Callable[[CatalogState, Call[Request_contra]], Request_contra] | None = None
    may_hide: Callable[[CatalogState, Call[Request_contra]], bool | None] | None = None


def requires[Request](
    resource: str, access: Access, name_of: Callable[[Request], str] = lambda request: ""
) -> Callable[[StateStore, Call[Request]], None]:
    """Return a function for `Rule.check` that requires one permission. `name_of` gets the object's name from the request."""

    def check(_store: StateStore, call: Call[Request]) -> None:
        call.require(resource, access, name_of(call.request))

    return check


CommonRule = Rule[object, Never]
"""Rule that fits every method. `Rule[Any, Any]` would keep mypy from checking the method's handler."""

ANY_TOKEN: Final[CommonRule] = Rule(any_token=True)
OPEN: Final[CommonRule] = Rule(is_open=True)
SERVERS_ONLY: Final[CommonRule] = Rule(servers_only=True)
SELF_CHECKED: Final[CommonRule] = Rule(checks_itself=True)
OPERATOR_READ: Final[CommonRule] = Rule(check=requires(OPERATOR, READ))
OPERATOR_WRITE: Final[CommonRule] = Rule(check=requires(OPERATOR, WRITE))


def when_selecting[Request](
    has_selector: Callable[[Request], object], *resources: str
) -> Callable[[CatalogState, Call[Request]], bool | None]:
    """Return a function for `Rule.may_hide`, for a method that lists objects of the types `resources`.

    `has_selector` returns whether a request asks for only a part of the list, for example by node metadata. For such a request,
    the returned function says whether the token does not have read access to any such object. For other requests, it returns
    None.
    """
    return lambda _store, call: not call.sees_all(resources) if has_selector(call.request) else None


def keep[ReplyT: QueryMeta, T](
    get_list: Callable[[ReplyT], Sequence[T]], is_visible: Callable[[Call[object], T], bool], *resources: str
) -> Callable[[Call[object], ReplyT], Awaitable[ReplyT]]:
    """Return a filter that keeps only the items in one list of the reply for which `is_visible` is true.

    `is_visible` must depend only on read access to `resources`. It is skipped for a token that may read all of them.
    """
    field = name_field(get_list)

    async def filter_reply(call: Call[object], reply: ReplyT) -> ReplyT:
        items = getattr(reply, field)
        if call.sees_all(resources):
            return reply
        visible = await select(call, items, is_visible)
        return reply if len(visible) == len(items) else call.mark_filtered(replace(reply, **{field: visible}))

    return filter_reply


async def select[T](call: Call[object], items: Sequence[T], is_visible: Callable[[Call[object], T], bool]) -> list[T]:
    """Return the items for which `is_visible` is true. In a long list, pause so that other tasks can run."""
    return await map_in_batches(lambda batch: [item for item in batch if is_visible(call, item)], items)


async def select_with_store[T](
    call: Call[object], items: Sequence[T], is_visible: Callable[[StateStore, Call[object], T], bool]
) -> list[T]:
    """Select items like `select`, with a predicate that reads the store."""

    def select_batch(store: StateStore, batch: Iterable[T]) -> list[T]:
        return [item for item in batch if is_visible(store, call, item)]

    return [item async for batch in in_batches(items) for item in await call.reader.read(select_batch, batch)]


@contextmanager
def after_write() -> Iterator[None]:
    """Raise `OutcomeUnknown` if a read for the reply to a write fails. After `NoLeader`, the caller would write again."""
    try:
        yield
    except NoLeader as error:
        raise OutcomeUnknown from error
