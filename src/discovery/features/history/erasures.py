"""RPC methods by which an operator orders an erasure, and by which recorders learn of it. The leader executes them.

A recorder reports its prefixes before it records a value. So the state names each agent that may have one, also a stopped one.
"""

from functools import partial
from typing import Final

from msgspec.structs import replace

from discovery.acl.permissions import KEY, NODE, OPERATOR
from discovery.model.errors import InvalidRequest, NotFound
from discovery.model.go_text import go_quote
from discovery.server.access.call import READ, SERVERS_ONLY, WRITE, Call, Rule
from discovery.server.context import ServerContext
from discovery.tasks import runtime

from . import schema as s
from .recording.source import require_recorder, require_tree, wait_for_change
from .state import ERASURES, State, compute_digest

_MAX_REPORT_CHARACTERS: Final = 64 << 10


def install(server: ServerContext) -> None:
    endpoints = _Endpoints(server)
    rule = Rule() if server.access.report_only else Rule(check=_check_report, prepare=_keep_unreadable)
    server.add_endpoint(s.HISTORY_ERASE, endpoints.erase, rule=Rule(check=_check_erase))
    server.add_endpoint(s.HISTORY_ERASURES, partial(endpoints.report, is_from_server=False), rule=rule)
    server.add_endpoint(s.SERVER_ERASURES, partial(endpoints.report, is_from_server=True), rule=SERVERS_ONLY)


class _Endpoints:
    def __init__(self, server: ServerContext) -> None:
        self._server = server

    async def _read_state(self) -> State:
        await self._server.replica.finish_entry()
        return self._server.store.feature(State)

    async def erase(self, request: s.EraseRequest) -> s.ErasureStatus:
        if request.key.startswith("/") or not (request.key or request.is_prefix):
            raise InvalidRequest(f'Invalid key {go_quote(request.key)}: a key is not empty, and does not begin with "/"')
        state = await self._read_state()
        if not request.is_check:
            if unknown := [node for node in request.forgotten if not state.list_recorders(node)]:
                raise InvalidRequest(f"Invalid forget: {go_quote(unknown[0])} is not known as an agent that records keys")
            removed = [recorder for node in request.forgotten for recorder in state.list_recorders(node)]
            added = s.Erasure(runtime.create_uuid(), request.key, request.is_prefix)
            await self._server.propose(s.ErasureChange(removed, erasure=added))
            state = await self._read_state()
        if (erasure := state.erasures.rows.get((request.key, request.is_prefix))) is None:
            raise NotFound("The servers know of no erasure of exactly this key or prefix. Erase it first.")
        recorders = [recorder for recorder in state.recorders.rows.values() if erasure.overlaps(recorder.prefixes)]
        pending = {each.node for each in recorders if each.digest != compute_digest(state.list_erasures(each.prefixes))}
        return s.ErasureStatus(sorted({each.node for each in recorders} - pending), sorted(pending))

    async def report(self, request: s.ErasuresRequest, *, is_from_server: bool) -> s.Erasures:
        server, state = self._server, await self._read_state()
        reported = s.KeyRecorder(request.node, request.prefixes, request.digest) if request.prefixes else None
        replaced = [each for each in state.list_recorders(request.node) if each.prefixes not in request.kept]
        if replaced != ([reported] if reported else []):
            if not is_from_server:
                await self._require_node(request)
            self._validate(request)
            await server.propose(s.ErasureChange(replaced, reported))
            state = await self._read_state()
        if compute_digest(state.list_erasures(request.prefixes)) == request.digest:
            await wait_for_change(server, [ERASURES], server.blocking_queries.limit_wait(request.max_query_time / 1e9))
        erasures = (await self._read_state()).list_erasures(request.prefixes)
        digest = compute_digest(erasures)
        return s.Erasures(index=server.store.index, digest=digest, erasures=[] if digest == request.digest else erasures)

    async def _require_node(self, request: s.ErasuresRequest) -> None:
        """Require `node:write` from one of the two tokens. A report that changes nothing is a read, and does not need it."""
        identity = await self._server.identities.resolve(request.token)
        if request.node_token and not identity.authorizer.allows(NODE, WRITE, request.node):
            identity = await self._server.identities.resolve(request.node_token)
        identity.require(NODE, WRITE, request.node)

    def _validate(self, request: s.ErasuresRequest) -> None:
        """Limit what a report can store."""
        if sum(len(text) + 1 for text in (request.digest, *request.prefixes)) > _MAX_REPORT_CHARACTERS:
            raise InvalidRequest(f"history.kv_prefixes has more than {_MAX_REPORT_CHARACTERS} characters. Use fewer prefixes.")
        if not any(member.name == request.node for member in self._server.members()):
            raise InvalidRequest(f"the leader does not know {go_quote(request.node)} as a member of the cluster yet")


def _check_report(call: Call) -> None:
    require_recorder(call)
    for prefix in call.request.prefixes:
        require_tree(call, READ, prefix)


def _keep_unreadable(call: Call) -> s.ErasuresRequest:
    """Keep a token from withdrawing the report of prefixes that it cannot read, which would hide a recorder of them."""
    request: s.ErasuresRequest = call.request
    reports = (recorder.prefixes for recorder in call.store.feature(State).list_recorders(request.node))
    allows_tree = call.identity.authorizer.allows_tree
    return replace(request, kept=[prefixes for prefixes in reports if not all(allows_tree(READ, each) for each in prefixes)])


def _check_erase(call: Call) -> None:
    """Require more than the permission to write the keys, or a writer could hide its changes and prevent their rollback."""
    request: s.EraseRequest = call.request
    access = READ if request.is_check else WRITE
    call.require(OPERATOR, access)
    if request.is_prefix:
        require_tree(call, access, request.key)
    else:
        call.require(KEY, access, request.key)
