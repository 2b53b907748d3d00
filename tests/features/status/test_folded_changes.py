"""Folding of recent changes, on a store."""

from typing import Any

import pytest

from discovery.features.status.reads.folded_changes import fold_changes
from discovery.features.status.schema import RecentChange, RecentChanges, RecentChangesRequest, merge_recent_changes
from discovery.model import commands as c
from discovery.model.records import HealthCheck, NodeService, Proxy
from discovery.model.rpc.requests import DeregisterRequest, RegisterRequest
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA
from tests.unit.state.reads import finish, register

NOON = "2030-01-31T12:00:00Z"
LATER = "2030-01-31T13:00:00Z"


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> StateStore:
    """Return a store with small buffers, in which the instance of `db` has failed."""
    monkeypatch.setattr("discovery.state.change_feed.CAPACITY", 200)
    monkeypatch.setattr("discovery.state.change_feed._MAX_TRANSITIONS", 200)
    monkeypatch.setattr("discovery.state.change_feed.MAX_CHANGED_CHECKS", 20)
    created = StateStore(SCHEMA)
    created.apply([register("n1", "db", time=NOON, alive=status) for status in ("passing", "critical")])
    created.feed.time = LATER
    return created


def read(store: StateStore, hidden: str = "\0", **fields: Any) -> list[RecentChange]:
    request = RecentChangesRequest(fold_below="", **fields)
    changes: list[RecentChange] = finish(fold_changes(store, request, lambda _resource, name: hidden not in name)).changes
    return changes


def summarize(changes: list[RecentChange]) -> list[tuple[str, str, int]]:
    return [
        (each.action, (each.burst and each.burst.prefix) or each.key or each.service_name, each.burst.count if each.burst else 1)
        for each in changes
    ]


def register_sidecar(status: str) -> c.Register:
    proxy = Proxy(destination_service_name="db", destination_service_id="db")
    sidecar = NodeService(kind="connect-proxy", id="envoy", service="envoy", port=21000, proxy=proxy)
    check = HealthCheck(node="n1", check_id="listens", service_id="envoy", status=status)
    return c.Register(RegisterRequest(node="n1", address="10.0.0.1", service=sidecar, checks=[check]), NOON)


def test_keys_fold_by_directory_action_and_time(store: StateStore) -> None:
    store.feed.time = NOON
    store.apply([c.KV("set", "app/early")])
    store.feed.time = LATER
    store.apply([c.KV("set", f"{directory}/{number}") for number in range(27) for directory in ("app/a", "app/b", "tmp/x")])
    store.apply([c.KV("set", "flag"), c.KV("delete-tree", "tmp/")])
    expected = [("deleted", "tmp/x/", 27), ("created", "flag", 1), ("created", "app/", 54), ("created", "app/early", 1)]
    assert summarize(read(store, kinds=["key"])) == expected


def test_hidden_changes_affect_no_count_name_or_prefix(store: StateStore) -> None:
    store.apply([c.KV("set", f"app/{directory}/{number}") for number in range(5) for directory in ("open", "secret")])
    for status in ("passing", "warning"):
        for node, service in (("n1", "web"), ("n2", "web"), ("secret-node", "web"), ("n1", "secret")):
            store.apply([register(node, service, time=LATER, **{service: status})])
    changes = read(store, hidden="secret")
    assert "secret" not in repr(changes)
    assert summarize(changes)[:2] == [("modified", "web", 2), ("created", "web", 2)]
    assert ("created", "app/open/", 5) in summarize(changes)
    assert {each.burst.services for each in changes if each.burst and each.kind == "service"} == {1}


@pytest.mark.parametrize("flood", ["keys", "registrations", "flapping", "recoveries"])
def test_failure_outlasts_more_changes_than_buffers_hold(store: StateStore, flood: str) -> None:
    statuses = ("critical", "passing")
    commands: dict[str, list[c.Command]] = {
        "keys": [c.KV("set", f"app/{number}") for number in range(500)],
        "registrations": [register("n1", f"s{number}", time=LATER, **{f"c{number}": "critical"}) for number in range(500)],
        "flapping": [register("n1", "web", time=LATER, port=statuses[number % 2]) for number in range(501)],
        "recoveries": [register("n1", name, time=LATER, **{name: status}) for name in "abcde" for status in statuses],
    }
    store.apply(commands[flood])
    request = RecentChangesRequest(fold_below="", limit=2)
    in_range = RecentChanges(changes=[RecentChange(index=1, time=LATER, kind="key", action="created", key="r")] * 2)
    changes = read(store, limit=2)
    merged = merge_recent_changes(request, [RecentChanges(changes=changes), in_range]).changes
    assert ("check", "db", "critical") in [(each.kind, each.service_name, each.status) for each in merged]
    if flood != "recoveries":
        assert changes[0].burst is not None
        assert (changes[0].burst.is_partial, changes[0].burst.is_flapping) == (True, flood == "flapping")


def test_sidecar_folds_into_its_service_if_that_is_visible(store: StateStore) -> None:
    store.apply([register_sidecar("passing"), register_sidecar("critical")])
    changes = read(store, kinds=["check", "service"])
    assert summarize(changes) == [("modified", "db", 1), ("created", "db", 1)]
    assert [[each.sidecar_of for each in line.burst.changes] for line in changes if line.burst] == [["db", ""]] * 2
    assert "db" not in repr(read(store, hidden="db"))
    assert read(store, kinds=["check", "service"], service="db") == changes
    assert read(store, hidden="db", service="db") == []
    assert "envoy" not in repr(read(store, hidden="envoy", service="db"))


def test_flapping_line_has_the_worst_present_state(store: StateStore) -> None:
    for node, count in (("failing", 4), ("recovered", 5)):
        store.apply([register(node, "web", time=LATER, port=("passing", "critical")[number % 2]) for number in range(count)])
    (line,) = read(store, kinds=["check"], service="web")
    assert (line.node, line.status, line.burst and line.burst.is_flapping) == ("failing", "critical", True)


def test_checks_that_come_or_go_with_instance_belong_to_its_line(store: StateStore) -> None:
    since = store.index
    store.apply([register("n1", "web", time=LATER, port="critical"), c.Deregister(DeregisterRequest(node="n1", service_id="db"))])
    lines = [(each.kind, each.action, each.status) for each in read(store, since=since)]
    assert lines == [("service", "deleted", ""), ("service", "created", "critical")]


@pytest.mark.parametrize("changes", [1, 2, 3, 4])
@pytest.mark.parametrize("is_added_later", [False, True])
def test_first_result_of_a_check_does_not_count_as_flapping(store: StateStore, changes: int, is_added_later: bool) -> None:
    store.apply([register("new", "web", time=LATER)] * is_added_later)
    store.apply([register("new", "web", time=LATER, port=("critical", "passing")[number % 2]) for number in range(changes + 2)])
    lines = read(store, kinds=["check"], service="web")
    assert any(line.burst and line.burst.is_flapping for line in lines) == (changes >= 3)
