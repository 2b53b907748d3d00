"""Leader RPC endpoints that let an operator request an erasure, and let recorders find out about it.

An *erasure* removes the recorded values of a key or a prefix, such as a leaked password. The values are stored in the files of
the *recorders* (the agents that record a history), and some recorders may be down at the time. The erasure is therefore stored in
the replicated state, and each recorder executes it the next time it contacts the leader.

The operator also needs to know which files may still contain the values. Before a recorder stores any value, it sends the leader
a *report* that lists its prefixes. The report includes a *digest*, which is a hash of the erasures that the recorder has
executed. For example:

1. Agents `a` and `b` both report the prefix `app/`. Then `b` is stopped.
2. An operator erases `app/password`. `a` receives the erasure, executes it, and reports the new digest.
3. The status lists `a` as erased. It lists `b` as pending, because its report still has the old digest.
4. `b` restarts, and executes the erasure before it serves any values.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from discovery.acl.permissions import KEY, NODE, OPERATOR
from discovery.base.errors import InvalidRequest, NotFound
from discovery.base.structs import replace
from discovery.server.access.call import ANY_TOKEN, READ, SERVERS_ONLY, WRITE, Call, Rule
from discovery.server.context import ServerContext
from discovery.state.store import StateStore
from discovery.syntax.go_text import go_quote
from discovery.tasks import runtime

from . import schema as s
from .recording.source import require_recorder, require_tree
from .state import ERASURES, State, compute_digest

_MAX_REPORT_CHARACTERS: Final = 64 << 10


def install(server: ServerContext) -> None:
    endpoints = _Endpoints(server)
    rule: Rule[s.ErasuresRequest, s.Erasures]
    rule = ANY_TOKEN if server.access.report_only else Rule(check=_check_report, prepare=_keep_unreadable)
    server.add_endpoint(s.HISTORY_ERASE, endpoints.erase, rule=Rule(check=_check_erase))
    server.add_endpoint(s.HISTORY_ERASURES, partial(endpoints.report, is_from_server=False), rule=rule)
    server.add_endpoint(s.SERVER_ERASURES, partial(endpoints.report, is_from_server=True), rule=SERVERS_ONLY)


def _list_forgotten(store: StateStore, nodes: Sequence[str]) -> list[s.KeyRecorder]:
    state = store.feature(State)
    if unknown := [node for node in nodes if not state.list_recorders(node)]:
        raise InvalidRequest(f"Invalid forget: {go_quote(unknown[0])} is not an agent that is known to record keys")
    return [recorder for node in nodes for recorder in state.list_recorders(node)]


def _read_status(store: StateStore, request: s.EraseRequest) -> s.ErasureStatus:
    state = store.feature(State)
    if (erasure := state.erasures.rows.get((request.key, request.is_prefix))) is None:
        raise NotFound("No erasure was found for this exact key or prefix. Erase it first.")
    recorders = [recorder for recorder in state.recorders.rows.values() if erasure.overlaps(recorder.prefixes)]
    pending = {each.node for each in recorders if each.digest != compute_digest(state.list_erasures(each.prefixes))}
    return s.ErasureStatus(sorted({each.node for each in recorders} - pending), sorted(pending))


def _read_erasures(store: StateStore, request: s.ErasuresRequest) -> s.Erasures:
    erasures = store.feature(State).list_erasures(request.prefixes)
    digest = compute_digest(erasures)
    return s.Erasures(index=store.index, digest=digest, erasures=[] if digest == request.digest else erasures)


class _Endpoints:
    def __init__(self, server: ServerContext) -> None:
        self._server = server

    async def erase(self, request: s.EraseRequest) -> s.ErasureStatus:
        """Store an erasure, unless `is_check` is set, and return which recorders have executed it."""
        if request.key.startswith("/") or not (request.key or request.is_prefix):
            raise InvalidRequest(f'Invalid key {go_quote(request.key)}: it must not be empty or begin with "/"')
        if not request.is_check:
            removed = await self._server.reader.read(_list_forgotten, request.forgotten)
            added = s.Erasure(runtime.create_uuid(), request.key, request.is_prefix)
            await self._server.propose(s.ErasureChange(removed, erasure=added))
        return await self._server.reader.read(_read_status, request)

    async def report(self, request: s.ErasuresRequest, *, is_from_server: bool) -> s.Erasures:
        """Store a recorder's report if it has changed, and return the erasures that affect the recorder.

        If the recorder has already executed all of them, block until there is a new erasure or the query times out.
        """
        server = self._server
        reported = s.KeyRecorder(request.node, request.prefixes, request.digest) if request.prefixes else None
        stored = await server.reader.read(lambda store: store.feature(State).list_recorders(request.node))
        replaced = [each for each in stored if each.prefixes not in request.kept]
        if replaced != ([reported] if reported else []):
            if not is_from_server:
                await self._require_node(request)
            self._validate(request)
            await server.propose(s.ErasureChange(replaced, reported))
        if (await server.reader.read(_read_erasures, request)).digest == request.digest:
            await server.reader.wait_for_change([ERASURES], server.blocking_queries.limit_wait(request.max_query_time / 1e9))
        return await server.reader.read(_read_erasures, request)

    async def _require_node(self, request: s.ErasuresRequest) -> None:
        """Require that `token` or `node_token` has `node:write` on the reporting node.

        This is needed only for a report that changes the state. An unchanged report is just a read.
        """
        identity = await self._server.identities.resolve(request.token)
        if request.node_token and not identity.authorizer.allows(NODE, WRITE, request.node):
            identity = await self._server.identities.resolve(request.node_token)
        identity.require(NODE, WRITE, request.node)

    def _validate(self, request: s.ErasuresRequest) -> None:
        """Reject a report that is too large or names an unknown node, so that reports cannot bloat the replicated state."""
        if sum(len(text) + 1 for text in (request.digest, *request.prefixes)) > _MAX_REPORT_CHARACTERS:
            raise InvalidRequest(f"history.kv_prefixes has more than {_MAX_REPORT_CHARACTERS} characters. Use fewer prefixes.")
        if not any(member.name == request.node for member in self._server.members.find(request.node)):
            raise InvalidRequest(f"the leader does not see {go_quote(request.node)} as a cluster member yet")


def _check_report(_store: StateStore, call: Call[s.ErasuresRequest]) -> None:
    require_recorder(call)
    for prefix in call.request.prefixes:
        require_tree(call, READ, prefix)


def _keep_unreadable(store: StateStore, call: Call[s.ErasuresRequest]) -> s.ErasuresRequest:
    """Return the request with `kept` set to the prefixes of the node's earlier reports that the token cannot fully read.

    Those reports are not replaced. If the token could withdraw them, an erasure would no longer list the node as pending.
    """
    request = call.request
    reports = (recorder.prefixes for recorder in store.feature(State).list_recorders(request.node))
    allows_tree = call.identity.authorizer.allows_tree
    return replace(request, kept=[prefixes for prefixes in reports if not all(allows_tree(READ, each) for each in prefixes)])


def _check_erase(_store: StateStore, call: Call[s.EraseRequest]) -> None:
    """Require `operator:write` and write access to the keys. A status check requires only read access to both.

    Write access to the keys alone is not enough, because an application could then hide its changes and prevent a rollback.
    """
    request = call.request
    access = READ if request.is_check else WRITE
    call.require(OPERATOR, access)
    if request.is_prefix:
        require_tree(call, access, request.key)
    else:
        call.require(KEY, access, request.key)
