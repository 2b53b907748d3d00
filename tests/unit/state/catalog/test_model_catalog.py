"""Comparison of the catalog to a simple model, which computes every read from plain dicts.

After each command, the watch of a read must have fired and its index must be higher if the expected value changed, and only then.
"""

from collections.abc import Callable
from typing import Any

import msgspec
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from msgspec.structs import replace

from discovery.base.errors import RequestFailed
from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.query_results import QueryResult
from discovery.model.rpc import requests as r
from discovery.state.containers.chunks import Chunks, join_chunks, join_result
from discovery.state.store import StateStore
from discovery.state.watches import Watch
from tests.framework.schema import SCHEMA
from tests.unit.state.commands import NODES, SESSIONS, deregistrations, new_sessions, registrations
from tests.unit.state.store_helpers import summarize, uuid

NAMES = ["web", "db", "nope"]
STATES = ["any", "passing", "warning", "critical"]
IDS = [uuid(0xA1), uuid(0xA2), uuid(0xA9)]

Key = tuple[str, str]


class CommandRefused(Exception):
    """The model expects that the store rejects the command."""


class CatalogModel(msgspec.Struct):
    """Nodes, services, checks and sessions by lower-case names."""

    nodes: dict[str, m.Node] = {}
    services: dict[Key, m.NodeService] = {}
    checks: dict[Key, m.HealthCheck] = {}
    sessions: dict[str, m.Session] = {}

    def copy(self) -> CatalogModel:
        return CatalogModel(self.nodes.copy(), self.services.copy(), self.checks.copy(), self.sessions.copy())

    # --- Changes ------------------------------------------------------------------------------------------------------

    def register(self, request: r.RegisterRequest, index: int) -> None:
        service = request.service
        self.put_node(request, index)
        if service is not None:
            self.put_service(request.node.lower(), service, index)
        for check in [*(request.checks or []), *([request.check] if request.check is not None else [])]:
            self.put_check(request.node.lower(), check, index)

    def put_node(self, request: r.RegisterRequest, index: int) -> None:
        name = request.node.lower()
        if name in self.nodes and request.skip_node_update:
            return
        same_id = [existing for existing in self.nodes.values() if request.id and existing.id == request.id]
        existing = same_id[0] if same_id else self.nodes.get(name)
        current = self.nodes.get(name)
        if current is not None and request.id and current.id != request.id and (current.id or same_id) and self.is_alive(name):
            raise CommandRefused
        if same_id and same_id[0].node.lower() != name:
            self.remove_node(same_id[0].node.lower())
        node = m.Node(
            id=request.id,
            node=request.node,
            address=request.address,
            datacenter="dc1",
            meta=request.node_meta,
            create_index=existing.create_index if existing is not None else index,
            modify_index=existing.modify_index if existing is not None else index,
        )
        self.nodes[name] = node if node == existing else replace(node, modify_index=index)

    def is_alive(self, node: str) -> bool:
        serf = self.checks.get((node, m.SERF_CHECK_ID.lower()))
        return serf is not None and serf.status != m.CRITICAL

    def put_service(self, node: str, service: m.NodeService, index: int) -> None:
        key = (node, (service.id or service.service).lower())
        existing = self.services.get(key)
        service = replace(
            service,
            id=service.id or service.service,
            weights=service.weights or m.Weights(1, 1),
            create_index=existing.create_index if existing is not None else index,
            modify_index=existing.modify_index if existing is not None else index,
        )
        self.services[key] = service if service == existing else replace(service, modify_index=index)

    def put_check(self, node: str, check: m.HealthCheck, index: int) -> None:
        key = (node, check.check_id.lower())
        existing = self.checks.get(key)
        service = self.services.get((node, check.service_id.lower()))
        if check.service_id and service is None:
            raise CommandRefused
        check = replace(
            check,
            node=self.nodes[node].node,
            status=check.status or m.CRITICAL,
            type=m.find_check_type(check.definition),
            service_name=service.service if check.service_id and service is not None else "",
            service_tags=service.tags if check.service_id and service is not None else [],
            create_index=existing.create_index if existing is not None else index,
            modify_index=existing.modify_index if existing is not None else index,
        )
        if check.status == m.CRITICAL:
            self.end_sessions(node, key[1])
        self.checks[key] = (
            check if existing is not None and check == replace(existing, node=check.node) else replace(check, modify_index=index)
        )

    def end_sessions(self, node: str, check_id: str) -> None:
        for session_id, session in list(self.sessions.items()):
            if session.node.lower() == node and check_id in checks_of(session):
                del self.sessions[session_id]

    def deregister(self, request: r.DeregisterRequest) -> None:
        node = request.node.lower()
        if request.service_id:
            self.remove_service((node, request.service_id.lower()))
        elif request.check_id:
            self.remove_check((node, request.check_id.lower()))
        elif node in self.nodes:
            self.remove_node(node)

    def remove_node(self, node: str) -> None:
        for key in [key for key in self.services if key[0] == node]:
            self.remove_service(key)
        for key in [key for key in self.checks if key[0] == node]:
            self.remove_check(key)
        del self.nodes[node]
        self.sessions = {key: session for key, session in self.sessions.items() if session.node.lower() != node}

    def remove_service(self, key: Key) -> None:
        if self.services.pop(key, None) is not None:
            for check_key, check in list(self.checks.items()):
                if (check_key[0], check.service_id.lower()) == key:
                    self.remove_check(check_key)

    def remove_check(self, key: Key) -> None:
        if self.checks.pop(key, None) is not None:
            self.end_sessions(*key)

    def create_session(self, session: m.Session, index: int) -> None:
        node = session.node.lower()
        if node not in self.nodes:
            raise CommandRefused
        for check_id in checks_of(session):
            check = self.checks.get((node, check_id))
            if check is None or check.status == m.CRITICAL:
                raise CommandRefused
        self.sessions[session.id] = replace(session, create_index=index, modify_index=index)

    # --- Reads --------------------------------------------------------------------------------------------------------

    def keys_named(self, name: str) -> list[Key]:
        return sorted(key for key, service in self.services.items() if service.service.lower() == name)

    def keys_connected(self, name: str) -> list[Key]:
        return sorted(key for key, service in self.services.items() if connects_to(service) == name)

    def checks_where(self, condition: Callable[[Key, m.HealthCheck], bool]) -> list[m.HealthCheck]:
        return [check for key, check in sorted(self.checks.items()) if condition(key, check)]

    def health(self, keys: list[Key]) -> list[m.CheckServiceNode]:
        return [m.CheckServiceNode(self.nodes[key[0]], self.services[key], self.instance_checks(key)) for key in keys]

    def instance_checks(self, key: Key) -> list[m.HealthCheck]:
        node_checks = self.checks_where(lambda check_key, check: check_key[0] == key[0] and not check.service_id)
        return node_checks + self.checks_where(
            lambda check_key, check: (check_key[0], check.service_id.lower()) == key and bool(check.service_id)
        )

    def service_checks(self, name: str) -> list[m.HealthCheck]:
        return self.checks_where(lambda _, check: check.service_name.lower() == name)

    def services_on(self, node: str) -> list[m.NodeService]:
        return [service for key, service in sorted(self.services.items()) if key[0] == node]

    def tags(self) -> dict[str, list[str]]:
        names = sorted({service.service for service in self.services.values()})
        return {
            name: sorted({tag for service in self.services.values() if service.service == name for tag in service.tags})
            for name in names
        }

    def node_info(self, name: str) -> r.NodeInfo:
        node = self.nodes[name]
        checks = self.checks_where(lambda key, _: key[0] == name)
        return r.NodeInfo(node.id, node.node, node.address, node.tagged_addresses, node.meta, self.services_on(name), checks)

    def with_id(self, node_id: str) -> list[m.Node]:
        return [node for node in self.nodes.values() if node.id == node_id]


def checks_of(session: m.Session) -> set[str]:
    return {check.lower() for check in session.node_checks or ()} | {check.id.lower() for check in session.service_checks or ()}


def connects_to(service: m.NodeService) -> str | None:
    if service.kind == "connect-proxy":
        return service.proxy.destination_service_name.lower()
    return service.service.lower() if service.connect.native else None


def read_at_once(result: QueryResult[Chunks[Any]]) -> QueryResult[Any]:
    return QueryResult(result.index, join_chunks(result.value), result.topics)


class ReadCase(msgspec.Struct):
    """Read of the store with its expected value. The index of the read must change when the value or `dependencies` change."""

    read: Callable[[StateStore], QueryResult[Any]]
    expected: Callable[[CatalogModel], Any]
    dependencies: Callable[[CatalogModel], Any] = lambda model: None

    def inputs(self, model: CatalogModel) -> tuple[Any, Any]:
        return self.expected(model), self.dependencies(model)


def global_reads() -> dict[str, ReadCase]:
    return {
        "nodes": ReadCase(
            lambda store: join_result(store.catalog_reads.nodes()),
            lambda model: [model.nodes[name] for name in sorted(model.nodes)],
        ),
        "services": ReadCase(
            lambda store: store.catalog_reads.services(), lambda model: model.tags(), lambda model: model.services
        ),
        "instances": ReadCase(
            lambda store: join_result(store.catalog_reads.service_dump()),
            lambda model: model.health(sorted(model.services)),
            lambda model: (model.nodes, model.checks),
        ),
        "summaries": ReadCase(
            lambda store: join_result(store.catalog_reads.service_summaries()),
            lambda model: summarize(model.health(sorted(model.services))),
            lambda model: (model.nodes, model.services, model.checks),
        ),
        "node infos": ReadCase(
            lambda store: join_result(store.catalog_reads.node_dump()),
            lambda model: [model.node_info(name) for name in sorted(model.nodes)],
            lambda model: (model.nodes, model.services, model.checks),
        ),
        "large service": ReadCase(
            lambda store: read_at_once(store.catalog_reads.large_service("web")),
            lambda model: model.health(model.keys_named("web")),
        ),
        "sessions": ReadCase(
            lambda store: join_result(store.sessions.list_all()),
            lambda model: [model.sessions[key] for key in sorted(model.sessions)],
        ),
    }


def node_reads(name: str) -> dict[str, ReadCase]:
    key = name.lower()
    return {
        f"node {name}": ReadCase(
            lambda store: store.catalog_reads.node_service_list(name),
            lambda model: r.NodeServiceList(model.nodes.get(key), model.services_on(key) or None),
        ),
        f"node checks {name}": ReadCase(
            lambda store: store.catalog_reads.node_checks(name),
            lambda model: model.checks_where(lambda check_key, _: check_key[0] == key),
        ),
        f"node sessions {name}": ReadCase(
            lambda store: store.sessions.list_for_node(name),
            lambda model: [found for _, found in sorted(model.sessions.items()) if found.node.lower() == key],
        ),
    }


def service_reads(name: str) -> dict[str, ReadCase]:
    return {
        f"health {name}": ReadCase(
            lambda store: store.catalog_reads.check_service_nodes(name), lambda model: model.health(model.keys_named(name))
        ),
        f"checks {name}": ReadCase(
            lambda store: store.catalog_reads.service_checks(name), lambda model: model.service_checks(name)
        ),
        f"connect {name}": ReadCase(
            lambda store: store.catalog_reads.check_service_nodes(name, connect=True),
            lambda model: model.health(model.keys_connected(name)),
        ),
    }


def state_read(state: str) -> ReadCase:
    return ReadCase(
        lambda store: join_result(store.catalog_reads.checks_in_state(state)),
        lambda model: model.checks_where(lambda _, check: state in ("any", check.status)),
    )


def node_id_read(node_id: str) -> ReadCase:
    def expected(model: CatalogModel) -> r.NodeServices | None:
        for node in model.with_id(node_id):
            return r.NodeServices(node, {service.id: service for service in model.services_on(node.node.lower())})
        return None

    return ReadCase(lambda store: store.catalog_reads.node_services(node_id), expected)


READS: dict[str, ReadCase] = global_reads()
for node_name in NODES:
    READS |= node_reads(node_name)
for service_name in NAMES:
    READS |= service_reads(service_name)
READS |= {f"state {state}": state_read(state) for state in STATES}
READS |= {f"id {node_id[-2:]}": node_id_read(node_id) for node_id in IDS}


def has_distinct_checks(request: r.RegisterRequest) -> bool:
    """Return whether no check occurs twice. Two changes of one check in one command may fire watches without a net change."""
    checks = [*(request.checks or ()), *([request.check] if request.check is not None else [])]
    return len({check.check_id.lower() for check in checks}) == len(checks)


distinct_registrations = registrations.filter(has_distinct_checks)


class CatalogComparison(RuleBasedStateMachine):
    """Applies random commands to the store and to the model, and compares all reads."""

    def __init__(self) -> None:
        super().__init__()
        self.store = StateStore(SCHEMA)
        self.model = CatalogModel({}, {}, {}, {})
        self.used_session_ids: set[str] = set()

    def apply(self, command: c.Command, change: Callable[[CatalogModel, int], object]) -> bool:
        """Apply a command to the store and `change` to the model. Return whether the command succeeded."""
        before = {name: case.read(self.store) for name, case in READS.items()}
        watches: dict[str, Watch] = {name: self.store.watches.watch(result.topics) for name, result in before.items()}
        result = self.store.apply([command])[0]
        after = self.model.copy()
        try:
            change(after, self.store.index)
        except CommandRefused:
            after = self.model
            assert isinstance(result, RequestFailed), command
        else:
            assert not isinstance(result, RequestFailed), result
        for name, case in READS.items():
            changed = case.inputs(after) != case.inputs(self.model)
            found = case.read(self.store)
            assert watches[name].fired is changed, f"{name}: watch fired is {not changed} after {command}"
            assert found.index == (self.store.index if changed else before[name].index), f"{name}: index after {command}"
            assert found.value == case.expected(after), f"{name}: value after {command}"
        self.model = after
        return not isinstance(result, RequestFailed)

    def apply_registration(self, request: r.RegisterRequest) -> bool:
        return self.apply(c.Register(request), lambda model, index: model.register(request, index))

    @rule(request=distinct_registrations)
    def register(self, request: r.RegisterRequest) -> None:
        self.apply_registration(request)

    @rule(request=distinct_registrations)
    def register_again(self, request: r.RegisterRequest) -> None:
        """Check that `is_registered` predicts whether a repeated registration changes anything."""
        self.apply_registration(request)
        is_registered, before = self.store.is_registered(request), self.model
        assert is_registered is (self.apply_registration(request) and self.model == before)

    @rule(request=deregistrations)
    def deregister(self, request: r.DeregisterRequest) -> None:
        self.apply(c.Deregister(request), lambda model, _: model.deregister(request))

    @rule(session=new_sessions)
    def create_session(self, session: m.Session) -> None:
        if session.id not in self.used_session_ids:
            self.used_session_ids.add(session.id)
            request = r.SessionRequest(op="create", session=session)
            self.apply(c.SessionChange(request), lambda model, index: model.create_session(session, index))

    @rule(session_id=st.sampled_from(SESSIONS))
    def destroy_session(self, session_id: str) -> None:
        request = r.SessionRequest(op="destroy", session=m.Session(id=session_id))
        self.apply(c.SessionChange(request), lambda model, _: model.sessions.pop(session_id, None))

    @rule()
    def restart_from_a_snapshot(self) -> None:
        chunks = list(self.store.capture().chunks())
        self.store = StateStore(SCHEMA)
        self.store.restore(chunks)

    @invariant()
    def reads_equal_the_model(self) -> None:
        for name, case in READS.items():
            assert case.read(self.store).value == case.expected(self.model), name


TestCatalog = CatalogComparison.TestCase
TestCatalog.settings = settings(stateful_step_count=30, max_examples=60, deadline=None)
