"""A caller is found by the DNS name that it has looked up, and by the name of the service."""

from itertools import product
from pathlib import Path

import pytest

from tests.features.peering.clusters import run_peered
from tests.framework.waiting import until

from .helpers import ENABLED, ask, list_uses, register, run_cluster

pytestmark = pytest.mark.usefixtures("both_back_ends")

SHARED = ("{}.service", "v1.{}.service", "a.b.{}.service", "http.port.{}.service", "_{}._tcp", "_{}._v1.service", "{}.virtual")
LOCAL = ("{}.connect", "{}.ingress", "to-{}.query", "_to-{}._tcp.query")
FORMS = (
    *map("".join, product(SHARED + LOCAL, ("", ".east", ".default.ns.east.dc"))),
    *map("".join, product(SHARED, (".west.peer", ".default.ap.west.peer"))),
    "{}.virtual.west",
)


def test_caller_is_found_by_every_form_of_name(tmp_path: Path) -> None:
    with run_peered(tmp_path, clients=1, flags=[ENABLED, "-domain=corp.example", "-alt-domain=alt"]) as (west, east):
        names = {f"s{number}": form.format(f"s{number}") for number, form in enumerate(FORMS)}
        for service, name in names.items():
            (west if "west" in name else east).register(service, Tags=["v1", "a.b"])
            if ".query" in name:
                east.http("POST", "query", {"Name": f"to-{service}", "Service": {"Service": service}})
        west.export("east", "*")
        until(lambda: list(names)[-1] in east.http("GET", "catalog/services?peer=west"), "the import")
        for name in names.values():
            east.agent.dns(f"{name}.corp.example")
        until(lambda: (list(names)[-1], "c1") in list_uses(east.agent), "the last lookup")
        for service, name in names.items():
            for text in (service, service.upper(), f"{name}.corp.example", f"{name}.alt.".upper()):
                rows = ask(east.agent, f"service={text}")["Callers"]
                found = [(row["Service"].lower(), row["Node"], row["Peer"]) for row in rows]
                assert found == [(service, "c1", "west" * ("west" in name))], text
            assert list_uses(east.agent, f"service={service}.service.north.peer.alt") == []


def test_name_that_stands_for_no_service_is_an_error(tmp_path: Path) -> None:
    with run_cluster(tmp_path) as cluster:
        (client,) = cluster.clients
        for name in ("web", "with.dot", "api.consul"):
            register(client, name)
            assert list_uses(client, f"service={name}") == []
        in_zone = ("c1.node", "service", "web", "0a000001.addr", "_tcp.service", "web.connect.west.peer", "web.service.x.ns")
        others = ("web.", "web.service", "web.service.example", "web..consul", "web:80", "*", "1.0.0.10.in-addr.arpa")
        for name in (*(f"{each}.consul" for each in in_zone), *others, "web.service.dc2.consul&dc=dc1"):
            assert client.status_of("GET", f"/v1/callers?service={name}")[0] == 400, name
        assert client.status_of("GET", "/v1/callers?service=web.service.dc2.consul")[0] == 500


def test_query_keeps_its_callers_when_it_is_changed_or_deleted(tmp_path: Path) -> None:
    with run_cluster(tmp_path) as cluster:
        (client,) = cluster.clients
        query_id = client.http("POST", "/v1/query", {"Name": "orders", "Service": {"Service": "blue"}})["ID"]
        client.dns("orders.query.consul")
        until(lambda: list_uses(client, f"service={query_id}.query.consul"), "the lookup")
        client.http("PUT", f"/v1/query/{query_id}", {"Name": "orders", "Service": {"Service": "green"}})
        assert list_uses(client, "service=orders.query.consul") == [("blue", "c1")]
        client.http("DELETE", f"/v1/query/{query_id}")
        assert list_uses(client, "service=orders.query.consul") == [("blue", "c1")]
