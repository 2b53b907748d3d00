"""Two of our clusters exchange services, and agree again after faults."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from dnslib import RCODE

from discovery.features.peering.leader import REFRESH_SECONDS
from discovery.syntax.timestamp import Timestamp
from tests.framework.agents import SEEDS, BackEnd, time_of_day
from tests.framework.certificates import Ca
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until

from .clusters import Side, create_token, establish, run_peered, run_sides


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because faults of links exist only in virtual time."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def save(side: Side) -> bytes:
    return side.agent.exchange("GET", side.with_token("snapshot"))[2]


def read_roots(side: Side) -> list[str]:
    return sorted(root["RootCert"] for root in side.http("GET", "connect/ca/roots")["Roots"])


def wait_for_error(side: Side, peer: str, text: str) -> Any:
    until(lambda: text in side.read_peering(peer).get("Error", ""), f"{side.name} to report {text!r}", 60)
    return side.read_peering(peer)


def test_services_follow_the_exports_across_changes_of_leader_until_the_deletion(tmp_path: Path) -> None:
    with run_sides(tmp_path, "west", "east", servers=3, clients=1, is_secure=True) as (west, east):
        for name in ("api", "db", "private"):
            west.register(name)
        east.register("web", "n2")
        west.export("east", "api", "db")
        east.export("west", "web")
        token = establish(west, east)
        east.wait_for_health("west", "api", {"n1": "passing"})
        east.wait_for_health("west", "db", {"n1": "passing"})
        west.wait_for_health("east", "web", {"n2": "passing"})
        assert east.read_health("west", "private") == east.read_health("", "api") == {}
        east.http("PUT", "agent/token/default", {"Token": east.token})
        assert [str(each.rdata) for each in east.agent.dns("api.service.west.peer.consul").rr] == ["10.0.0.1"]
        assert east.agent.dns("api.service.consul").header.rcode == RCODE.NXDOMAIN
        again = {"PeerName": "west", "PeeringToken": token}
        assert east.agent.status_of("POST", east.with_token("peering/establish"), again)[0] == 403

        for side, status, exports in ((west, "critical", ["api"]), (east, "warning", ["api", "db"])):
            current_links().cut(west.cluster.servers, east.cluster.servers)
            (old := side.cluster.leader()).kill()
            side.cluster.leader()
            west.register("api", status=status)
            west.export("east", *exports)
            assert east.read_health("west", "api") != {"n1": status}
            current_links().heal_all()
            east.wait_for_health("west", "api", {"n1": status}, timeout=6)
            east.wait_for_health("west", "db", {"n1": "passing"} if "db" in exports else {}, timeout=1)
            old.start().ready()

        west.http("DELETE", "peering/east")
        east.wait_for_state("west", "TERMINATED")
        assert east.read_health("west", "api") == west.read_health("east", "web") == {}
        assert west.agent.status_of("GET", west.with_token("peering/east"))[0] == 404


@pytest.mark.long
def test_dialer_finds_the_next_leader_if_the_old_one_vanishes_without_closing_its_stream(tmp_path: Path) -> None:
    with run_peered(tmp_path, servers=3) as (west, east):
        west.export("east", "api")
        old = west.cluster.leader()
        current_links().silence(old, [each for side in (west, east) for each in side.cluster.servers if each is not old])
        old.kill()
        west.cluster.leader()
        west.register("api")
        east.wait_for_health("west", "api", {"n1": "passing"}, timeout=15)


def test_peer_gets_only_plain_instances_with_one_check_and_the_gateways_as_sidecars(tmp_path: Path, back_end: BackEnd) -> None:
    with run_peered(tmp_path) as (west, east):
        check = {"Name": "hidden", "TTL": "1h", "Status": "passing", "Notes": "hidden"}
        service = {"Name": "api", "Port": 80, "Tags": ["a"], "Meta": {"b": "c"}, "Check": check, "Connect": {"Native": True}}
        west.http("PUT", "agent/service/register", service)
        west.register("gateway", "edge", "10.0.0.9", Kind="mesh-gateway", Port=8443, Meta={"hidden": "yes"})
        west.export("east", "*")
        east.wait_for_health("west", "api", {"s1": "passing"})
        east.wait_for_health("west", "api-sidecar-proxy", {"edge": "passing"})
        assert sorted(east.http("GET", "catalog/services?peer=west")) == ["api", "api-sidecar-proxy"]
        (api,), (proxy,) = (east.http("GET", f"health/{kind}/api?peer=west") for kind in ("service", "connect"))
        assert (api["Service"]["Tags"], api["Service"]["Meta"], api["Node"]["Datacenter"]) == (["a"], {"b": "c"}, "west")
        assert [each["CheckID"] for each in api["Checks"]] == ["api:overall-check"]
        assert "hidden" not in json.dumps([api, proxy])
        assert not api["Service"]["Connect"]
        domain = west.http("GET", "connect/ca/roots")["TrustDomain"]
        assert (proxy["Service"]["ID"], proxy["Service"]["Port"]) == ("api-sidecar-proxy-instance-0", 8443)
        assert proxy["Service"]["Connect"]["PeerMeta"] == {
            "SNI": [f"api.default.default.east.external.{domain}"],
            "SpiffeID": [f"spiffe://{domain}/ns/default/dc/west/svc/api", f"spiffe://{domain}/gateway/mesh/dc/west"],
            "Protocol": "tcp",
        }

        sent = west.read_peering("east")["StreamStatus"]["LastSend"]
        west.http("PUT", "agent/check/fail/service:api")
        east.wait_for_health("west", "api", {"s1": "critical"})
        before, sent = sent, west.read_peering("east")["StreamStatus"]["LastSend"]
        assert sent != before
        west.http("PUT", "agent/service/maintenance/api?enable=true")
        until(lambda: east.http("GET", "health/checks/api?peer=west")[0]["Notes"] == "maintenance", "the note of maintenance")
        sent = west.read_peering("east")["StreamStatus"]["LastSend"]
        west.http("PUT", "agent/check/pass/service:api?note=other")
        back_end.sleep(3)
        assert west.read_peering("east")["StreamStatus"]["LastSend"] == sent

        west.http("PUT", "config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
        until(lambda: '"http"' in json.dumps(east.http("GET", "health/connect/api?peer=west")), "the new protocol")
        west.register("gateway", "edge", "10.0.0.9", "critical", Kind="mesh-gateway", Port=8443)
        east.wait_for_health("west", "api-sidecar-proxy", {"edge": "critical"})
        current_links().cut(west.agent, east.agent)
        west.http("PUT", "agent/service/register", service | {"Connect": {}})
        current_links().heal_all()
        east.wait_for_health("west", "api-sidecar-proxy", {})


def test_sides_agree_again_after_restores_or_say_what_to_do(tmp_path: Path) -> None:
    with run_sides(tmp_path, "west", "east") as (west, east):
        west.register("api")
        west.export("east", "api")
        establish(west, east)
        east.wait_for_health("west", "api", {"n1": "passing"})
        old_west, old_east = save(west), save(east)
        west.register("api", "n2")
        east.wait_for_health("west", "api", {"n1": "passing", "n2": "passing"})
        east.http("PUT", "snapshot", old_east)
        east.wait_for_health("west", "api", {"n1": "passing", "n2": "passing"}, timeout=5)
        west.http("PUT", "snapshot", old_west)
        east.wait_for_health("west", "api", {"n1": "passing"}, timeout=5)

        # The backup does not have the secret of a later establishment.
        establish(west, east)
        west.register("api", status="warning")
        east.wait_for_health("west", "api", {"n1": "warning"})
        west.http("PUT", "snapshot", old_west)
        for side, peer in ((west, "east"), (east, "west")):
            assert wait_for_error(side, peer, "Generate a new token")["State"] == "FAILING"
        assert east.read_health("west", "api") == {"n1": "warning"}
        establish(west, east)
        east.wait_for_health("west", "api", {"n1": "passing"})

        current_links().cut(west.agent, east.agent)
        wait_for_error(east, "west", "cannot be reached")
        west.http("DELETE", "peering/east")
        current_links().heal_all()
        assert wait_for_error(east, "west", "unknown PeerID")["State"] == "FAILING"
        assert east.read_health("west", "api") == {"n1": "passing"}


def test_new_peering_is_establishing_for_a_moment(tmp_path: Path, back_end: BackEnd) -> None:
    """The tests of Consul's Go client expect this state in their first read."""
    with run_sides(tmp_path, "west", "east") as (west, east):
        east.http("POST", "peering/establish", {"PeerName": "west", "PeeringToken": create_token(west, "east")})
        back_end.sleep(0.5)
        assert east.read_peering("west")["State"] == "ESTABLISHING"
        east.wait_for_state("west", "ACTIVE", timeout=2)


def test_rotation_of_the_root_reaches_the_peer_with_and_without_a_stream(tmp_path: Path) -> None:
    with run_peered(tmp_path) as (west, east):
        for number, (side, other, is_down) in enumerate([(west, east, False), (east, west, False), (west, east, True)]):
            if is_down:
                east.agent.kill()
            key = Path(Ca(tmp_path).issue(f"key{number}")[1]).read_text()
            side.http("PUT", "connect/ca/configuration", {"Provider": "consul", "Config": {"PrivateKey": key}})
            if is_down:
                west.wait_for_state("east", "FAILING")
                east.cluster.start()
            roots = read_roots(side)
            assert len(roots) > 1
            wait_for_roots(other, side.name, roots)
        west.agent.kill()
        west.cluster.start()
        west.register("api")
        west.export("east", "api")
        east.wait_for_health("west", "api", {"n1": "passing"})


def wait_for_roots(side: Side, peer: str, roots: list[str]) -> None:
    until(lambda: sorted(side.read_peering(peer).get("PeerCAPems", ())) == roots, f"the roots of {peer}")


def test_silent_peer_keeps_its_instances_and_the_time_of_the_last_contact(tmp_path: Path, back_end: BackEnd) -> None:
    with run_peered(tmp_path) as (west, east):
        west.register("api")
        west.export("east", "api")
        back_end.sleep(5)
        index = east.read_peering("west")["ModifyIndex"]
        back_end.sleep(30)
        assert east.read_peering("west")["ModifyIndex"] == index
        current_links().silence(west.agent, east.agent)
        silenced_at = time_of_day()
        for side, peer in ((east, "west"), (west, "east")):
            peering = side.wait_for_state(peer, "FAILING", timeout=45)
            assert peering["Error"]
            assert silenced_at - 3 < Timestamp.parse(peering["LastContact"]) / 1e9 <= silenced_at
        contact = east.read_peering("west")["LastContact"]
        east.agent.kill()
        east.cluster.start()
        assert east.read_peering("west")["LastContact"] == contact
        assert east.read_health("west", "api") == {"n1": "passing"}
        current_links().heal_all()
        for side, peer in ((east, "west"), (west, "east")):
            assert "Error" not in side.wait_for_state(peer, "ACTIVE")


@pytest.mark.long
def test_new_leader_knows_roughly_when_an_active_peering_had_its_last_contact(tmp_path: Path, back_end: BackEnd) -> None:
    with run_peered(tmp_path) as (west, east):
        back_end.sleep(REFRESH_SECONDS + 60)
        stopped_at = time_of_day()
        for side in (east, west):
            side.agent.kill()
        east.cluster.start()
        contact = Timestamp.parse(east.wait_for_state("west", "FAILING")["LastContact"]) / 1e9
        assert stopped_at - REFRESH_SECONDS < contact <= stopped_at
