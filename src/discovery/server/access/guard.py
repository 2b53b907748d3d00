"""Access checks for each request that this server executes, and filtering of the reply."""

from collections.abc import Awaitable, Callable, Iterable
from copy import copy
from functools import partial
from typing import Any, NoReturn

from msgspec.structs import replace

from discovery.acl.identity import UNKNOWN_ACCESSOR, Identity, PermissionDenied
from discovery.acl.instances import may_hide_instances
from discovery.acl.permissions import Access
from discovery.acl.resolver import Identities
from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.model.records import CheckServiceNode, DirEntry
from discovery.model.rpc.delegate import ROW_BYTES, SharedResult, WatchedReply
from discovery.model.rpc.methods import PEER_READS, Method
from discovery.model.rpc.requests import IndexedCheckServiceNodes, QueryOptions, ServiceSpecificRequest
from discovery.model.server_members import Member
from discovery.replication.store_reader import Reader, StoreReader
from discovery.state.store import StateStore
from discovery.tasks import authors, interrupted_by, release_in_steps

from .call import Call, CatalogRule, Rule, identify_query, select
from .catalog_reads import protect_rows, sees_instance
from .emptied_lookups import record_if_emptied
from .keys import sees_key


def refuse_caller(method: str) -> NoReturn:
    """Raise `PermissionDenied` for a caller that is not a server."""
    raise PermissionDenied(
        f"Permission denied: {method} is for servers of this datacenter only. They must connect from the address"
        " that gossip knows, or have the certificate of a server, which verify_incoming requires."
    )


class Guard:
    """Checks requests before they are executed, and filters the replies.

    `is_called_by_server` returns whether the current request comes from a server of this datacenter. `is_main_group` is True if
    `reader` belongs to the Raft group that stores the tokens, so that its indexes can be compared with theirs.
    """

    def __init__(
        self,
        resolver: Identities,
        reader: StoreReader,
        *,
        is_called_by_server: Callable[[], bool],
        members: Callable[[], Iterable[Member]],
        requires_key_list: bool,
        is_main_group: bool,
    ) -> None:
        self._resolver = resolver
        self._reader = reader
        self._is_called_by_server = is_called_by_server
        self._requires_key_list = requires_key_list
        self._members = members
        self._is_main_group = is_main_group

    async def execute(
        self,
        rule: Rule[Any, Any],
        run: Callable[..., Awaitable[WatchedReply[Any]]],
        method: Method[Any, Any],
        request: Any,
        *details: Any,
    ) -> WatchedReply[Any]:
        """Check the request's token, call `run(method, request, *details)`, and remove from the reply what the token may not see.

        Raises `TokenUnknown` and `PermissionDenied`.
        """
        if rule.servers_only and not self._is_called_by_server():
            refuse_caller(method)
        if rule.is_open or rule.servers_only or rule.checks_itself:
            return await run(method, request, *details)
        call = await self._check(rule, method, request)
        if method.write:
            authors.set_token(call.identity.known_accessor, call.identity.description)
        if (
            rule.find_refusals is not None
            and (refusals := await self._reader.read_in_steps(rule.find_refusals, call)) is not None
        ):
            return WatchedReply(refusals)
        reader: Reader[Any] = self._reader.catalog if type(rule) is CatalogRule else self._reader
        prepared = await reader.read(rule.prepare, call) if rule.prepare is not None else request
        # This index is taken before the read, so that the result has all changes up to it.
        lowest_index = self._find_lowest_index(rule, call)
        if getattr(request, "min_query_index", 0):
            watched = None
            async with interrupted_by(partial(self._resolver.on_change, request.token)):
                if request.min_query_index <= lowest_index:
                    prepared = await _translate_index(run, method, prepared, lowest_index, *details)
                watched = await run(method, prepared, *details)
            # The token may have lost permissions while the query waited.
            call = await self._check(rule, method, request)
            if watched is None or self._find_lowest_index(rule, call) != lowest_index:
                # With other permissions the same data gives another result. A wait of 0 would be the default time.
                await release_in_steps(None if watched is None else watched.reply)
                return await self.execute(rule, run, method, replace(request, max_query_time=1), *details)
        else:
            try:
                watched = await run(method, prepared, *details)
            except InvalidRequest as error:
                if rule.redact is None:
                    raise
                raise InvalidRequest(rule.redact(call, error.text), status=error.status, kind=error.kind) from None
        if rule.filter is None:
            return watched
        if watched.shared is None:
            filtered = await rule.filter(call, watched.reply)
            shared = None
        else:
            filtered, shared = await _filter_once(rule.filter, call, watched.reply, watched.shared)
        if filtered is not watched.reply:
            await release_in_steps(watched.reply, keep=filtered)
        if rule.may_hide is not None and (may_hide := await reader.read(rule.may_hide, call)) is not None:
            filtered = call.report_filtering(filtered, may_hide)
        if lowest_index and lowest_index > filtered.index:
            filtered = replace(filtered, index=lowest_index, data_index=filtered.index or 1)
        return WatchedReply(filtered, watched.watch, shared)

    def _find_lowest_index(self, rule: Rule[Any, Any], call: Call[Any]) -> int:
        """Return the minimum index for a filtered reply: the index at which the token's permissions last changed.

        Return 0 if the index must not be raised. For example, the index of a read of one key must equal the key's `ModifyIndex`.
        """
        is_raised = self._is_main_group and rule.filter and not rule.keeps_index and isinstance(call.request, QueryOptions)
        return call.identity.changed_index if is_raised else 0

    def check_now(self, store: StateStore, rule: Rule[Any, Any], request: Any) -> Identity | None:
        """Check a request without waiting, and return the identity of its token. Raises `PermissionDenied`.

        The rule must have no filter. Return None if the caller must use `execute` instead,
        because another datacenter may know the token, or because the rule changes the request.
        """
        call = self._identify_now(request.token, request)
        if call is None:
            return None
        rule.check(store, call)
        return call.identity if rule.prepare is None or rule.prepare(store, call) is request else None

    def hide_entries(self, store: StateStore, entries: list[DirEntry | None], token: str) -> list[DirEntry | None]:
        """Replace the entries that a token may not read by None."""
        call = self._identify_now(token)
        keys = {entry.key for entry in entries if entry is not None}
        hidden = keys if call is None else {key for key in keys if not sees_key(store, call, key)}
        if not hidden:
            return entries
        return [None if entry is None or entry.key in hidden else entry for entry in entries]

    def _identify_now(self, token: str, request: Any = None) -> Call[Any] | None:
        """Return the request with the identity of its token, or None if this server cannot resolve the token from its own state.

        After None, `execute` looks for the token elsewhere, or reports the error.
        """
        try:
            identity = self._resolver.find(token)
        except DiscoveryError:
            return None
        if identity.accessor_id == UNKNOWN_ACCESSOR:
            return None
        return Call(identity, request, self._reader, self._requires_key_list, self._members)

    async def _check(self, rule: Rule[Any, Any], method: Method[Any, Any], request: Any) -> Call[Any]:
        identity = await self._resolver.resolve(getattr(request, "token", ""))
        call = Call(identity, request, self._reader, self._requires_key_list, self._members)
        if method in PEER_READS and request.peer_name:
            call = call.for_imports()
        reader: Reader[Any] = self._reader.catalog if type(rule) is CatalogRule else self._reader
        await reader.read(rule.check, call)
        return call

    async def _identify(self, token: str, request: Any = None) -> Call[Any]:
        identity = await self._resolver.resolve(token)
        return Call(identity, request, self._reader, self._requires_key_list, self._members)

    async def require(self, token: str, resource: str, access: Access) -> None:
        """Require one permission of a token, for a request that is not an RPC method and so has no rule.

        Raises `TokenUnknown` and `PermissionDenied`.
        """
        (await self._identify(token)).require(resource, access)

    async def filter_instances(
        self, instances: list[CheckServiceNode], request: ServiceSpecificRequest, *, is_lent: bool
    ) -> IndexedCheckServiceNodes:
        """Return the instances of a prepared query that the token may see. `request` states how they were selected.

        `is_lent` means that the token is the query's own. Any caller can use that token, so it reveals no credentials.
        """
        call = await self._identify(request.token, request)
        if request.peer_name:
            call = call.for_imports()
        visible = await select(call, instances, sees_instance)
        if instances and not visible:
            await self._reader.catalog.read(record_if_emptied, call)
        may_hide = may_hide_instances(call.identity.authorizer, request)
        is_filtered = len(visible) < len(instances) if may_hide is None else may_hide
        shown = await protect_rows(None if is_lent else call.identity.authorizer, visible)
        return call.report_filtering(IndexedCheckServiceNodes(nodes=shown), is_filtered)


async def _translate_index(
    run: Callable[..., Awaitable[WatchedReply[Any]]], method: Method[Any, Any], request: Any, changed_index: int, *details: Any
) -> Any:
    """Return a blocking query that is adjusted to the last change of its token's permissions, which was at `changed_index`.

    Filtered replies report at least `changed_index`, so a client's index may come from the token and not from the data.

    - A query with a lower index has missed the change of the permissions. It is made to return at once.
    - A query with exactly that index gets the data's own index, if that is lower. Otherwise the query could not share results
      with other queries, and could be mistaken for one from before a restore.
    """
    at_once = replace(request, max_query_time=1)
    if request.min_query_index < changed_index:
        return at_once
    reply = (await run(method, replace(at_once, min_query_index=1), *details)).reply
    index = min(reply.index or 1, changed_index)
    await release_in_steps(reply)
    return replace(request, min_query_index=index)


async def _filter_once(
    filter_reply: Callable[[Call[Any], Any], Awaitable[Any]], call: Call[Any], reply: Any, shared: SharedResult
) -> tuple[Any, SharedResult | None]:
    """Filter a result that several queries share, and do so only once for all tokens with equal permissions.

    Return the filtered reply, and the handle under which queries share the encodings of the filtered list. The handle is None if
    the filter has left no rows.
    """

    async def compute() -> tuple[Any, SharedResult] | None:
        filtered = await filter_reply(call, reply)
        if filtered is reply:
            return None
        # The caller empties the list of `reply`.
        return replace(filtered, **{shared.field: copy(getattr(filtered, shared.field))}), shared.create_variant()

    query = identify_query(call.request)
    # `Identity.sharing_key` also contains the index of the token's last change, so tokens with equal permissions would often not
    # share the list. That index does not affect the rows, and `Guard.execute` applies it to each reply after the filter.
    key = ("visible", call.identity.authorizer.key, call.identity.is_anonymous, query)
    size = len(getattr(reply, shared.field)) * ROW_BYTES
    visible = await shared.compute_once(key, compute, lambda value: len(query) + (size if value else 0))
    if visible is None:
        return reply, shared
    filtered, variant = visible
    rows = copy(getattr(filtered, shared.field))
    own = replace(reply, results_filtered_by_acls=filtered.results_filtered_by_acls, **{shared.field: rows})
    return own, variant if rows else None
