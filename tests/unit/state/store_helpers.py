"""Test harness for the state store, and builders for commands and rows."""

from collections.abc import Mapping, Sequence
from typing import Any

from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.features.mesh.entries.admission import list_rules
from discovery.features.mesh.schema import ConfigEntryChange, Intention, IntentionChange, IntentionRequest
from discovery.features.mesh.state import State as MeshState
from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.query_results import Topic
from discovery.model.rpc import requests as r
from discovery.server.leader.admission import judge_registration
from discovery.state.containers.chunks import join_result
from discovery.state.store import Result, StateStore
from discovery.state.watches import Watch
from discovery.validation.problems import refuse_added
from tests.framework.schema import SCHEMA, decode_block


def uuid(number: int) -> str:
    return f"00000000-0000-0000-0000-{number:012d}"


class StoreHarness:
    """State store with short methods that apply one command each and check its result."""

    def __init__(self, store: StateStore | None = None) -> None:
        self.store = store or StateStore(SCHEMA)

    def apply(self, command: c.Command) -> Result:
        return self.store.apply([command])[0]

    def expect_error(self, command: c.Command) -> str:
        """Apply a command that must fail, and return the text of its error."""
        result = self.apply(command)
        assert isinstance(result, RequestFailed), result
        return result.text

    # --- Keys ---------------------------------------------------------------------------------------------------------

    def set(self, key: str, value: bytes = b"v", flags: int = 0) -> None:
        assert self.apply(c.KV("set", key, value, flags)) is True

    def delete(self, key: str) -> None:
        assert self.apply(c.KV("delete", key)) is True

    def delete_tree(self, prefix: str) -> None:
        assert self.apply(c.KV("delete-tree", prefix)) is True

    def lock(self, key: str, session: str, value: bytes = b"v") -> Result:
        return self.apply(c.KV("lock", key, value, session=session))

    def unlock(self, key: str, session: str, value: bytes = b"v") -> Result:
        return self.apply(c.KV("unlock", key, value, session=session))

    def entry(self, key: str) -> m.DirEntry:
        found = self.store.kv.get(key).value
        assert found is not None
        return found

    # --- Catalog ------------------------------------------------------------------------------------------------------

    def register(self, node: str = "n1", address: str = "10.0.0.1", **fields: Any) -> None:
        assert self.apply(registration(node, address, **fields)) is None

    def deregister(self, node: str, *, service: str = "", check: str = "") -> None:
        assert self.apply(deregistration(node, service=service, check=check)) is None

    def instances(self, name: str) -> list[tuple[str, str]]:
        """Return the node name and service id of each instance."""
        return [(row.node.node, row.service.id) for row in self.store.catalog_reads.check_service_nodes(name).value]

    def statuses(self, node: str) -> dict[str, str]:
        """Return the statuses of the checks on a node by check id."""
        return {check.check_id: check.status for check in self.store.catalog_reads.node_checks(node).value}

    # --- Sessions -----------------------------------------------------------------------------------------------------

    def create_session(self, number: int = 1, node: str = "n1", **fields: Any) -> str:
        assert self.apply(session(number, node, **fields)) == uuid(number)
        return uuid(number)

    def destroy_session(self, session_id: str) -> None:
        assert self.apply(c.SessionChange(r.SessionRequest(op="destroy", session=m.Session(id=session_id)))) == session_id

    def session_ids(self) -> list[str]:
        return [found.id for found in join_result(self.store.sessions.list_all()).value]

    # --- Transactions and watches -------------------------------------------------------------------------------------

    def txn(self, *ops: r.TxnOp) -> r.TxnResponse:
        result = self.apply(c.Txn(r.TxnRequest(datacenter="dc1", ops=list(ops))))
        assert isinstance(result, r.TxnResponse)
        return result

    def watch(self, *topics: Topic) -> Watch:
        return self.store.watches.watch(topics)


class LeaderHarness(StoreHarness):
    """Harness that checks registrations, config entries and intentions with the leader's rules before it applies them."""

    def apply(self, command: c.Command) -> Result:
        if isinstance(command, c.Register):
            if refusal := judge_registration(self.store, command.request.node, command.request.service):
                return InvalidRequest(refusal)
        elif isinstance(command, ConfigEntryChange | IntentionChange):
            try:
                for rule in list_rules(self.store.feature(MeshState), command.request):
                    refuse_added(rule.after, rule.before)
            except RequestFailed as error:
                return error
        return super().apply(command)


def registration(node: str = "n1", address: str = "10.0.0.1", **fields: Any) -> c.Register:
    return c.Register(r.RegisterRequest(datacenter="dc1", node=node, address=address, **fields))


def service(name: str = "web", **fields: Any) -> m.NodeService:
    return m.NodeService(**{"id": name, "service": name, "port": 80, **fields})


def check(check_id: str = "c", status: str = m.PASSING, **fields: Any) -> m.HealthCheck:
    return m.HealthCheck(check_id=check_id, name=check_id, status=status, **fields)


def serf(status: str = m.PASSING) -> m.HealthCheck:
    return check(m.SERF_CHECK_ID, status)


def session(number: int = 1, node: str = "n1", **fields: Any) -> c.SessionChange:
    given = m.Session(**{"id": uuid(number), "node": node, "behavior": "release", "node_checks": [], **fields})
    return c.SessionChange(r.SessionRequest(op="create", session=given))


def coordinates(**heights: float) -> c.CoordinateBatch:
    """Return a batch with one coordinate for each node, which has the given height."""
    return c.CoordinateBatch([(node, "", m.Coordinate(vec=[0.0] * 8, height=height)) for node, height in heights.items()])


def query(number: int, name: str, *, op: str = "create", service: str = "web", **fields: Any) -> c.PreparedQueryChange:
    given = m.PreparedQuery(id=uuid(number), name=name, service=m.QueryService(service=service), **fields)
    return c.PreparedQueryChange(r.PreparedQueryRequest(op=op, query=given))


def intention(number: int, source: str, destination: str, *, op: str = "create", **fields: Any) -> IntentionChange:
    given = Intention(**{"id": uuid(number), "source_name": source, "destination_name": destination, "action": "allow", **fields})
    return IntentionChange(IntentionRequest(op=op, intention=given))


def config_entry(kind: str, name: str, *, op: str = "upsert", cas: int = 0, **fields: Any) -> ConfigEntryChange:
    """Return a command that writes or deletes a config entry. `fields` have Consul's names."""
    return ConfigEntryChange(r.ConfigEntryRequest(datacenter="dc1", op=op, kind=kind, name=name, cas=cas, entry=fields))


def deregistration(node: str, *, service: str = "", check: str = "") -> c.Deregister:
    return c.Deregister(r.DeregisterRequest(node=node, service_id=service, check_id=check))


def kv_op(verb: str, key: str, value: bytes | None = None, *, index: int = 0, session: str = "", flags: int = 0) -> r.TxnOp:
    entry = m.DirEntry(key=key, value=value, flags=flags, session=session, modify_index=index)
    return r.TxnOp(kv=r.TxnKVOp(verb=verb, dir_ent=entry))


def node_op(verb: str, name: str, address: str = "10.0.0.1", **fields: Any) -> r.TxnOp:
    return r.TxnOp(node=r.TxnNodeOp(verb=verb, node=m.Node(node=name, address=address, **fields)))


def service_op(verb: str, node: str, name: str = "web", **fields: Any) -> r.TxnOp:
    return r.TxnOp(service=r.TxnServiceOp(verb=verb, node=node, service=service(name, **fields)))


def check_op(verb: str, node: str, check_id: str = "c", status: str = m.PASSING, **fields: Any) -> r.TxnOp:
    return r.TxnOp(check=r.TxnCheckOp(verb=verb, check=check(check_id, status, node=node, **fields)))


def errors_by_position(response: r.TxnResponse) -> Mapping[int, str]:
    """Return the errors of a transaction by the position of their operation."""
    assert response.results is None
    return {error.op_index: error.what for error in response.errors or ()}


def encode_snapshot(store: StateStore) -> bytes:
    return b"".join(store.capture().chunks())


def summarize(instances: Sequence[m.CheckServiceNode]) -> list[m.ServiceSummary]:
    """Compute the summaries of all services from all instances."""
    by_name: dict[str, list[m.CheckServiceNode]] = {}
    for row in instances:
        by_name.setdefault(row.service.service, []).append(row)
    return [_summarize(name, by_name[name]) for name in sorted(by_name)]


def _summarize(name: str, rows: Sequence[m.CheckServiceNode]) -> m.ServiceSummary:
    statuses = [check.status for row in rows for check in row.checks]
    return m.ServiceSummary(
        kind=rows[-1].service.kind,
        name=name,
        tags=sorted({tag for row in rows for tag in row.service.tags}) or None,
        nodes=[row.node.node for row in rows],
        instance_count=len(rows),
        proxy_for=sorted({row.service.proxy.destination_service_name for row in rows} - {""}) or None,
        checks_passing=statuses.count(m.PASSING),
        checks_warning=statuses.count(m.WARNING),
        checks_critical=statuses.count(m.CRITICAL),
        external_sources=sorted({(row.service.meta or {}).get("external-source", "") for row in rows} - {""}) or None,
    )


def apply(store: StateStore, *commands: c.Command) -> list[Any]:
    """Apply commands that must succeed, after a round trip through the log's encoding."""
    results: Sequence[Any] = store.apply(decode_block(c.encode_block(commands)))
    for result in results:
        if isinstance(result, RequestFailed):
            raise result
    return list(results)
