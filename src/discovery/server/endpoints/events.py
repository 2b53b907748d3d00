"""RPC methods that work through gossip (user events and encryption keys), and the method behind the HTTP event stream."""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

from discovery.acl.check_secrets import protect_check
from discovery.acl.permissions import EVENT, KEY, KEYRING, NODE, SERVICE
from discovery.base.errors import DiscoveryError, InvalidRequest, NoPathToDatacenter, RequestFailed
from discovery.base.identifiers import fold
from discovery.base.structs import replace
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.requests import (
    ChangesReply,
    ChangesRequest,
    EventFireRequest,
    KeyringRequest,
    KeyringResponse,
    KeyringResponses,
    QueryMeta,
)
from discovery.server.access import keys
from discovery.server.access.call import READ, WRITE, Call, Rule, requires, select_with_store, when_selecting
from discovery.server.context import GroupContext, ServerContext
from discovery.server.options import Gossip
from discovery.state.store import StateStore
from discovery.tasks import in_batches
from discovery.validation.services import format_errors

_KEYRING_OPERATIONS: Final = ("list", "install", "use", "remove")


def install(server: ServerContext, gossip: Gossip) -> None:
    server.add_endpoint(
        methods.INTERNAL_EVENT_FIRE,
        partial(_fire, server, gossip),
        rule=Rule(check=requires(EVENT, WRITE, lambda request: request.name)),
        any_server=True,
    )
    server.add_endpoint(
        methods.INTERNAL_KEYRING_OPERATION,
        partial(_operate_keyrings, server, gossip),
        rule=Rule(check=_check_keyring),
        any_server=True,
    )
    install_changes(server)


def install_changes(server: GroupContext) -> None:
    """Add the RPC method that returns changes for the event stream. Every Raft group that stores keys has this method."""
    server.add_endpoint(
        methods.INTERNAL_CHANGES,
        partial(_get_changes, server),
        rule=Rule(
            filter=_filter_changes,
            may_hide=when_selecting(lambda request: True, KEY, NODE, SERVICE),
            keeps_index=True,
        ),
        allow_stale=True,
    )


async def _fire(server: ServerContext, gossip: Gossip, request: EventFireRequest) -> QueryMeta:
    try:
        gossip.fire(request.name, request.payload or b"")
    except RequestFailed as error:
        problem = f'error broadcasting event to segment "": {error.text}'
        raise InvalidRequest(format_errors([problem])) from None
    return QueryMeta(known_leader=server.replica.known_leader)


async def _operate_keyrings(server: ServerContext, gossip: Gossip, request: KeyringRequest) -> KeyringResponses:
    """Return one response for the WAN pool, and one for the LAN pool of each datacenter. Source: Consul's RPC."""
    if request.operation not in _KEYRING_OPERATIONS:
        raise InvalidRequest(f'Invalid keyring operation: "{request.operation}"')
    known = {*server.datacenters.list_by_distance(), server.options.access.primary_datacenter}
    others = [] if request.local_only or request.forwarded else sorted(known - {"", server.options.datacenter})
    failed = [name for name in others if name not in server.datacenters.list_reachable()]
    if failed and request.operation in ("use", "remove"):
        # These datacenters may be missing the new key, and could then never join again.
        error = (
            f"{NoPathToDatacenter().text}, so no key was changed. Start its servers, or remove them from the WAN pool with"
            ' "force-leave -wan", which loses the connection to that datacenter'
        )
        return KeyringResponses(responses=[KeyringResponse(datacenter=name, error=error) for name in failed], known_leader=True)
    responses = list(await gossip.keyring(request))
    for forwarded in await asyncio.gather(*(_forward(server, name, request) for name in others)):
        responses += forwarded
    return KeyringResponses(responses=responses, known_leader=True)


async def _forward(server: ServerContext, datacenter: str, request: KeyringRequest) -> list[KeyringResponse]:
    forwarded = replace(request, datacenter=datacenter, forwarded=True)
    try:
        reply = await server.datacenters.call(datacenter, methods.INTERNAL_KEYRING_OPERATION, forwarded)
    except DiscoveryError as error:
        return [KeyringResponse(datacenter=datacenter, error=error.text)]
    return reply.responses or []


def _check_keyring(_store: StateStore, call: Call[KeyringRequest]) -> None:
    call.require(KEYRING, READ if call.request.operation == "list" else WRITE)


async def _get_changes(server: GroupContext, request: ChangesRequest) -> ChangesReply:
    result = (await server.blocking_queries.run_request(request, lambda store: store.changes(request))).value

    def build_reply(store: StateStore) -> ChangesReply:
        former = store.feed.list_former_names(request.min_query_index, result.changes) if server.identities.enabled else None
        excluded = store.kv.find_excluded(request.key_prefix) if r.selects_keys(request) else None
        reply = partial(ChangesReply, changes=result.changes, complete=result.complete)
        return server.build_reply(reply, request, result.index or 1, former=former or None, excluded=excluded or None)

    return await server.reader.read(build_reply)


async def _filter_changes(call: Call[object], reply: ChangesReply) -> ChangesReply:
    """Remove the changes that the token may not see.

    If a change hides an object that the token could see under its earlier name, report the object as deleted.
    """
    former = reply.former
    authorizer = call.identity.authorizer
    protected = [
        each if each.check is None else replace(each, check=protect_check(authorizer, each.check))
        async for batch in in_batches(reply.changes)
        for each in batch
    ]
    reply = replace(reply, changes=protected, former=None)
    if call.sees_all((KEY, NODE, SERVICE)):
        return reply
    if reply.excluded:
        readable = [each for each in reply.excluded if authorizer.allows_part_of_tree(READ, each)]
        reply = replace(reply, excluded=readable or None)
    deletions = {_identify(change): change for change in await select_with_store(call, former or (), _sees_change)}

    def show(store: StateStore, changes: Sequence[r.Change]) -> list[r.Change | None]:
        return [change if _sees_change(store, call, change) else deletions.get(_identify(change)) for change in changes]

    visible = [shown async for batch in in_batches(reply.changes) for shown in await call.reader.read(show, batch) if shown]
    return reply if visible == reply.changes else call.mark_filtered(replace(reply, changes=visible))


def _identify(change: r.Change) -> tuple[str, str, str]:
    return change.kind, fold(change.node_name), change.id


def _sees_change(store: StateStore, call: Call[object], change: r.Change) -> bool:
    """Return whether the token may see an event of the event stream.

    The event for a deleted object does not contain the object, so the names in the event decide.
    """
    if change.kind == "key":
        return keys.sees_key(store, call, change.key)
    service = change.service_name
    if change.service is not None:
        service = change.service.service
    elif change.check is not None:
        # A check retains the spelling that its node had when it was written.
        if not call.allows(NODE, READ, change.check.node):
            return False
        service = change.check.service_name
    return call.allows(NODE, READ, change.node_name) and (
        change.kind == "node" or (change.kind == "check" and not service) or call.allows(SERVICE, READ, service)
    )
