"""The imports equal the exports, whatever names the services and nodes have."""

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from tests.framework.agents import BackEnd
from tests.framework.plugins.tiers import split_cases
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

from .clusters import Side, run_peered

NAMES: Final = ("api", "API", "api-sidecar-proxy", "Api-Sidecar-Proxy", "db-sidecar-proxy", "a.b")
NODE_IDS: Final = ("", "0d6e3a52-91c4-4f0b-8a77-5b2e9c1d4f38", "1d6e3a52-91c4-4f0b-8a77-5b2e9c1d4f38")


@pytest.fixture(autouse=True)
def back_end() -> Iterator[BackEnd]:
    """Replace the usual fixture, because the names do not depend on real processes."""
    with run_virtual_agents(0) as virtual:
        yield virtual


def test_plain_service_may_have_the_name_of_a_sidecar(tmp_path: Path, back_end: BackEnd) -> None:
    with run_peered(tmp_path) as (west, east):
        west.register("api", Connect={"Native": True})
        west.register("gateway", "edge", Kind="mesh-gateway")
        west.register("API-sidecar-proxy", "n2")
        gateway, plain = {"edge": "passing"}, {"n2": "passing"}
        for names, expected in [(["api"], gateway), (["*"], gateway | plain), (["api"], gateway), (["api-sidecar-proxy"], plain)]:
            west.export("east", *names)
            back_end.sleep(1)
            assert east.read_health("west", "api-sidecar-proxy") == expected


def test_service_with_the_name_of_the_wildcard_does_not_stop_other_exports(tmp_path: Path) -> None:
    with run_peered(tmp_path) as (west, east):
        for name in ("*", "api"):
            west.register(name)
        west.export("east", "*")
        east.wait_for_health("west", "api", {"n1": "passing"})
        assert west.read_peering("east")["StreamStatus"]["ExportedServices"] == ["api"]


def change_catalog(rng: random.Random, side: Side) -> None:
    node, service_id = rng.choice(["n1", "N1", "n2", "n3"]), rng.choice(["x", "X", "y", "z"])
    if rng.random() < 0.15:
        side.http("PUT", "catalog/deregister", {"Node": node, "ServiceID": rng.choice(["", service_id, service_id])})
        return
    check = {"CheckID": rng.choice("abc"), "Name": "c", "Status": rng.choice(["passing", "warning", "critical"])}
    registration = {
        "ID": rng.choice(NODE_IDS),
        "Node": node,
        "Address": f"10.0.0.{rng.randrange(1, 3)}",
        "Service": {"ID": service_id, "Service": rng.choice(NAMES), "Tags": [rng.choice("ab")]},
        "Check": check | {"ServiceID": rng.choice(["", service_id])},
    }
    side.http("PUT", "catalog/register", registration)


def read_instances(side: Side, name: str, query: str = "") -> list[Any]:
    return sorted(
        (
            [each["Node"][field] for field in ("Node", "ID", "Address")],
            [each["Service"][field] for field in ("ID", "Service", "Tags")],
            min((check["Status"] for check in each["Checks"]), key=["critical", "warning", "passing"].index, default=""),
        )
        for each in side.http("GET", f"health/service/{name}{query}")
    )


@pytest.mark.parametrize("seed", split_cases(short=[], long=range(3)))
def test_imports_follow_generated_registrations_and_exports(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    with run_peered(tmp_path, clients=1) as (west, east):
        exported: set[str] = set()

        def agree() -> bool:
            return all(
                read_instances(east, name, query) == (read_instances(west, name) if {"*", name.lower()} & exported else [])
                for name in NAMES[1:]
                for query in ("?peer=west", "?peer=WEST&cached")
            )

        for step in range(40):
            if step % 4 == 0:
                west.export("east", *(names := rng.sample([*NAMES[::2], "*", "A.B"], rng.randrange(4))))
                exported = set(map(str.lower, names))
            for _ in range(rng.randrange(1, 5)):
                change_catalog(rng, west)
            if step % 15 == 14:
                east.http("PUT", "snapshot", east.agent.exchange("GET", "/v1/snapshot")[2])
            until(agree, f"the imports to equal the exports after step {step}")
