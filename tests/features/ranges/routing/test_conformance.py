"""Consul's recorded responses for keys, transactions and sessions, with all keys in a range.

Two differences are intended. A range releases a lock shortly after its session has ended, and not in the same command. And it
counts its own indexes, so those of a session and of a key are in no fixed order.
Scenarios that are slow or need a fast machine are long tests.
"""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.compatibility.conformance.client import Http, Server
from tests.compatibility.conformance.scenario_files import Scenario, load_scenarios
from tests.compatibility.conformance.suite import check, judge
from tests.framework.features.ranges import RangeCluster, run_ranges
from tests.framework.waiting import until

RUN = "qranged1"
INDEX_MARGIN = 50
TOPICS = ("kv_basic", "kv_errors", "kv_locks", "txn", "blocking", "session")
"""In the order of the tests. All use the same names of keys, and the last topic leaves a lock-delay."""


def is_selected(scenario: Scenario) -> bool:
    definition = scenario.definition
    has_keys = "/v1/kv/" in str(definition) or "/v1/txn" in str(definition)
    return scenario.file.stem in TOPICS and (scenario.file.stem != "blocking" or has_keys)


def to_parameter(scenario: Scenario) -> Any:
    is_long = scenario.definition.get("slow") or scenario.definition.get("timed")
    return pytest.param(scenario, id=scenario.name, marks=[pytest.mark.long] if is_long else [])


SCENARIOS = sorted(filter(is_selected, load_scenarios("main")), key=lambda scenario: TOPICS.index(scenario.file.stem))


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with run_ranges(RangeCluster(tmp_path_factory.mktemp("ranges")), f"{RUN}/") as cluster:
        # Other agents add a prefix to the texts of errors.
        yield Server(cluster.leader().address, None)


def keep_range_index_ahead(server: Server) -> None:
    """Write to the range until its index is above any that the main group reaches in one scenario."""

    def write(key: str) -> int:
        server.http.send("PUT", f"/v1/kv/{key}", b"")
        index = server.get(f"/v1/kv/{key}")[0]["ModifyIndex"]
        server.http.send("DELETE", f"/v1/kv/{key}")
        return int(index)

    wanted = write("probe") + INDEX_MARGIN
    while write(f"{RUN}/probe") < wanted:
        pass


def wait_for_releases_before_reads(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    def are_released() -> bool:
        holders = {
            entry.get("Session") for entry in Http.send(server.http, "GET", f"/v1/kv/{RUN}/?recurse", None, {})["body"] or ()
        }
        return holders <= {None, *(session["ID"] for session in server.get("/v1/session/list"))}

    def send(method: str, path: str, *arguments: Any) -> Any:
        if method == "GET" and path.startswith("/v1/kv/"):
            until(are_released, "the range to release the locks of ended sessions")
        return Http.send(server.http, method, path, *arguments)

    monkeypatch.setattr(server.http, "send", send)


@pytest.mark.parametrize("scenario", [to_parameter(scenario) for scenario in SCENARIOS])
def test_responses_are_those_without_a_range(server: Server, scenario: Scenario, monkeypatch: pytest.MonkeyPatch) -> None:
    keep_range_index_ahead(server)
    if "acquire=" in str(scenario.definition):
        wait_for_releases_before_reads(server, monkeypatch)
    failure = judge(scenario, check(server, scenario, RUN))
    assert not failure, failure
