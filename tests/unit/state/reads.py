"""Reads of the state store, and the registrations that tests read back."""

from collections.abc import Callable
from typing import Any

from discovery.features.mesh.state import State as MeshState
from discovery.model import commands as c
from discovery.model.query_results import QueryResult
from discovery.model.records import HealthCheck, NodeService
from discovery.model.rpc.requests import RegisterRequest
from discovery.state.containers.chunks import join_result
from discovery.state.store import StateStore
from tests.unit.state.store_helpers import uuid

READS: dict[str, Callable[[StateStore], QueryResult[Any]]] = {
    "key": lambda s: s.kv.get("d/k"),
    "other key": lambda s: s.kv.get("e"),
    "missing key": lambda s: s.kv.get("d/none"),
    "prefix": lambda s: s.kv.list_under("d/"),
    "prefix keys": lambda s: s.kv.keys("d/", "/"),
    "empty prefix": lambda s: s.kv.list_under("f/"),
    "all keys": lambda s: s.kv.list_under(""),
    "nodes": lambda s: join_result(s.catalog_reads.nodes()),
    "node n1": lambda s: s.catalog_reads.node_services("n1"),
    "node n1 by id": lambda s: s.catalog_reads.node_service_list(uuid(71)),
    "node n1 by id prefix": lambda s: s.catalog_reads.node_services("0000"),
    "unknown id prefix": lambda s: s.catalog_reads.node_services("00ff"),
    "node n2": lambda s: s.catalog_reads.node_services("n2"),
    "missing node": lambda s: s.catalog_reads.node_services("n9"),
    "missing node id": lambda s: s.catalog_reads.node_services(uuid(79)),
    "services": lambda s: s.catalog_reads.services(),
    "services with meta": lambda s: join_result(s.catalog_reads.services_on_nodes({"rack": "1"})),
    "catalog web": lambda s: s.catalog_reads.service_nodes("web"),
    "health web": lambda s: s.catalog_reads.check_service_nodes("web"),
    "checks web": lambda s: s.catalog_reads.service_checks("web"),
    "connect web": lambda s: s.catalog_reads.check_service_nodes("web", connect=True),
    "health db": lambda s: s.catalog_reads.check_service_nodes("db"),
    "connect db": lambda s: s.catalog_reads.check_service_nodes("db", connect=True),
    "ingress web": lambda s: s.catalog_reads.check_service_nodes("web", ingress=True),
    "missing service": lambda s: s.catalog_reads.check_service_nodes("nope"),
    "node checks n1": lambda s: s.catalog_reads.node_checks("n1"),
    "node checks n2": lambda s: s.catalog_reads.node_checks("n2"),
    "state any": lambda s: join_result(s.catalog_reads.checks_in_state("any")),
    "state passing": lambda s: join_result(s.catalog_reads.checks_in_state("passing")),
    "state critical": lambda s: join_result(s.catalog_reads.checks_in_state("critical")),
    "ui node n1": lambda s: s.catalog_reads.node_info("n1"),
    "ui nodes": lambda s: join_result(s.catalog_reads.node_dump()),
    "ui services": lambda s: join_result(s.catalog_reads.service_dump()),
    "sessions": lambda s: join_result(s.sessions.list_all()),
    "session": lambda s: s.sessions.get(uuid(1)),
    "missing session": lambda s: s.sessions.get(uuid(9)),
    "sessions n1": lambda s: s.sessions.list_for_node("n1"),
    "sessions n2": lambda s: s.sessions.list_for_node("n2"),
    "coordinates": lambda s: join_result(s.coordinates.list_all()),
    "coordinate n1": lambda s: s.coordinates.list_for_node("n1"),
    "coordinate n2": lambda s: s.coordinates.list_for_node("n2"),
    "queries": lambda s: s.queries.list_all(),
    "query": lambda s: s.queries.get(uuid(51)),
    "missing query": lambda s: s.queries.get(uuid(59)),
    "resolve": lambda s: s.queries.resolve("q"),
    "entries": lambda s: s.feature(MeshState).list_entries(""),
    "entries of kind": lambda s: s.feature(MeshState).list_entries("service-defaults"),
    "entry": lambda s: s.config_entries.get("service-defaults", "web"),
    "missing entry": lambda s: s.config_entries.get("service-defaults", "nope"),
    "intentions": lambda s: s.feature(MeshState).intentions.list_all(),
    "intention": lambda s: s.feature(MeshState).intentions.get(uuid(61)),
    "match": lambda s: s.feature(MeshState).intentions.match("source", [("default", "a")]),
    "autopilot": lambda s: s.autopilot.get(),
}


def finish(steps: Any, pause: Any = lambda: None) -> Any:
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return end.value
        pause()


def register(node: str, service: str = "", service_id: str = "", time: str = "", **statuses: str) -> c.Register:
    instance = NodeService(id=service_id or service, service=service) if service else None
    checks = [
        HealthCheck(node=node, check_id=key, status=value, service_id=service_id or service) for key, value in statuses.items()
    ]
    return c.Register(RegisterRequest(node=node, address="10.0.0.1", service=instance, checks=checks), time)
