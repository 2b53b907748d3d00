"""Lookups of services and nodes."""

from collections.abc import Callable
from functools import partial
from typing import Any
from urllib.parse import quote

from ..application import Application, Operation, Steps
from ..clients import PTR, SRV, A, expect
from ..data import NODES, get_address, get_service, list_nodes


def list_instances(rows: list[dict[str, Any]]) -> list[tuple[str, str, list[str]]]:
    return sorted(
        (row["Node"]["Address"], row["Service"]["Service"], [check["Status"] for check in row["Checks"]]) for row in rows
    )


def list_expected_instances(number: int) -> list[tuple[str, str, list[str]]]:
    return sorted((get_address(node), get_service(number), ["passing"]) for node in list_nodes(number))


def read_health(application: Application, query: str) -> Steps:
    while number := (yield):
        expect(
            list_instances((yield application.call("GET", f"/v1/health/service/{get_service(number)}?{query}"))),
            list_expected_instances(number),
        )


def filter_health(application: Application) -> Steps:
    while number := (yield):
        rows = yield application.call(
            "GET", "/v1/health/service/big?filter=" + quote(f"Node.Meta.zone == z1 and Service.Port != {number + 80}")
        )
        expect(list_instances(rows), sorted((get_address(node), "big", ["passing"]) for node in range(1, NODES, 3)))


def read_catalog(application: Application) -> Steps:
    while number := (yield):
        rows = yield application.call("GET", f"/v1/catalog/service/{get_service(number)}")
        expect(
            {(row["Address"], row["ServiceName"]) for row in rows},
            {(get_address(node), get_service(number)) for node in list_nodes(number)},
        )


def read_node(application: Application) -> Steps:
    while number := (yield):
        answer = yield application.call(
            "GET", f"/v1/catalog/node/n{number % NODES}?filter=" + quote(f"Port != {number // NODES + 81}")
        )
        expect((answer["Node"]["Address"], len(answer["Services"])), (get_address(number % NODES), 31))


def execute_query(application: Application) -> Steps:
    while number := (yield):
        expect(
            list_instances((yield application.call("GET", f"/v1/query/q-{get_service(number)}/execute"))["Nodes"]),
            list_expected_instances(number),
        )


def read_agent(application: Application) -> Steps:
    name = f"job-{application.name}"
    yield application.call("PUT", "/v1/agent/service/register", {"Name": name, "Port": 80})
    application.undo("PUT", f"/v1/agent/service/deregister/{name}")
    while (yield):
        expect((yield application.call("GET", "/v1/agent/services"))[name]["Port"], 80)


def resolve(application: Application, question: Callable[[int], tuple[str, int]], answer: Callable[[int], object]) -> Steps:
    while number := (yield):
        expect((yield application.resolve(*question(number))), answer(number))


OPERATIONS = [
    Operation("health of 2 instances", partial(read_health, query="passing")),
    Operation("health with a tag and `near`", partial(read_health, query="tag=http&near=_agent")),
    Operation("health of 200 with a filter", filter_health),
    Operation("catalog service", read_catalog),
    Operation("catalog node, 31 services", read_node),
    Operation("prepared query", execute_query),
    Operation("agent services", read_agent),
    Operation(
        "DNS A",
        partial(
            resolve,
            question=lambda number: (f"{get_service(number)}.service.consul", A),
            answer=lambda number: sorted(map(get_address, list_nodes(number))),
        ),
    ),
    Operation(
        "DNS SRV",
        partial(
            resolve, question=lambda number: (f"http.{get_service(number)}.service.consul", SRV), answer=lambda number: [80, 80]
        ),
    ),
    Operation(
        "DNS PTR",
        partial(
            resolve,
            question=lambda number: (f"{number % NODES + 1}.0.200.127.in-addr.arpa", PTR),
            answer=lambda number: [b"n%d" % (number % NODES)],
        ),
    ),
    Operation(
        "DNS NXDOMAIN",
        partial(resolve, question=lambda number: (f"missing{number}.service.consul", A), answer=lambda number: "NXDOMAIN"),
    ),
]
