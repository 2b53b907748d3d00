"""Reads for the web UI on a store, also while it changes."""

import random
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from discovery.features.status.reads.health_rows import NodeRowCache, RowCache, ServiceRowCache
from discovery.features.status.reads.reader import search_keys
from discovery.features.status.reads.recent_changes import list_changes
from discovery.features.status.schema import HealthRow, KeySearchRequest, RecentChangesRequest
from discovery.model import commands as c
from discovery.model.records import Proxy
from discovery.model.rpc.requests import DeregisterRequest
from discovery.state.change_feed import CAPACITY
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA
from tests.unit.state.reads import finish, register


def as_sidecar(command: c.Register, destination: str, destination_id: str = "") -> c.Register:
    assert command.request.service is not None
    proxy = Proxy(destination_service_name=destination, destination_service_id=destination_id)
    service = replace(command.request.service, kind="connect-proxy", port=21000, proxy=proxy)
    return replace(command, request=replace(command.request, service=service))


def draw_command(rng: random.Random) -> c.Command:
    node, service_id, check_id = rng.choice(["n1", "N1", "Db"]), rng.choice(["", "a", "B"]), rng.choice(["x", "y", "serfHealth"])
    if rng.random() < 0.25:
        return c.Deregister(DeregisterRequest(node=node, service_id=service_id, check_id=rng.choice(["", check_id])))
    service = rng.choice(["", "web", "Web", "db"]) if service_id else ""
    status = rng.choice(["passing", "warning", "critical", "?"])
    command = register(node, service, service_id, str(rng.random()), **{check_id: status})
    if service and rng.random() < 0.4:
        return as_sidecar(command, rng.choice(["web", "db"]), rng.choice(["A", "b"]))
    return command


@pytest.mark.parametrize("kind", [ServiceRowCache, NodeRowCache])
def test_changed_rows_add_up_to_all_rows(kind: type[RowCache]) -> None:
    store, rng = StateStore(SCHEMA), random.Random(1)
    cache, index = kind(None), 0
    rows: dict[str, HealthRow] = {}
    for _ in range(1000):
        store.apply([draw_command(rng)])
        for pause in (lambda: rng.random() < 0.1 and store.apply([draw_command(rng)]), lambda: None):
            reply = finish(cache.read(store, index), pause)
            assert reply.complete == (index == 0)
            rows = {name: row for name, row in rows.items() if name not in reply.removed} | {row.name: row for row in reply.rows}
            index = reply.index
        assert rows == {row.name: row for row in finish(kind(None).read(store, 0)).rows}


@pytest.mark.parametrize("kind", [ServiceRowCache, NodeRowCache])
def test_cached_rows_are_current_after_overflows_and_restores(kind: type[RowCache], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.state.change_feed.CAPACITY", 1)
    store, rng = StateStore(SCHEMA), random.Random(2)
    store.apply([draw_command(rng) for _ in range(20)])
    cache, restore = kind(None), c.RestoreChunk("1", b"".join(store.capture().chunks()), last=True)
    for _ in range(500):
        command = restore if rng.random() < 0.05 else draw_command(rng)
        store.apply([command, c.KV("set", "k", rng.randbytes(8)), c.ReapTombstones(store.index + 1)])
        assert finish(cache.read(store, 0)) == finish(kind(None).read(store, 0))


def test_each_instance_counts_for_one_state() -> None:
    store = StateStore(SCHEMA)
    store.apply([register("n1", "web"), register("n2", "web", a="warning", b="warning")])
    store.apply([register("n3", "web", a="critical"), register("n3", _node_maintenance="critical")])
    store.apply([register("n4", "web", a="critical"), register("n4", time="T", disk="critical", serfHealth="critical")])
    reply = finish(ServiceRowCache(None).read(store, 0))
    (row,) = reply.rows
    assert (row.passing, row.warning, row.maintenance, row.critical, row.on_failed_nodes) == (1, 1, 1, 1, {"n4": 1})
    assert reply.failed_nodes == [row.problem]
    assert (row.problem.node, row.problem.since, row.changed_at) == ("n4", "T", "T")


@pytest.mark.parametrize(
    ("statuses", "impact", "since"),
    [
        (("critical", "critical"), "down", "2"),
        (("critical", "maintenance"), "down", "2"),
        (("maintenance",), "down", "1"),
        (("critical", "critical", "warning"), "degraded", "1"),
        (("maintenance", "passing", "critical"), "degraded", "3"),
        (("maintenance", "warning"), "", ""),
    ],
)
def test_impact_depends_on_the_healthy_instances(statuses: tuple[str, ...], impact: str, since: str) -> None:
    store = StateStore(SCHEMA)
    for number, status in enumerate(statuses, 1):
        checks = {"_service_maintenance:web": "critical"} if status == "maintenance" else {"a": status}
        store.apply([register(f"n{number}", "web", time=str(number), **checks)])
    (row,) = finish(ServiceRowCache(None).read(store, 0)).rows
    assert (row.impact, row.impact_since) == (impact, since)


def test_check_of_a_node_is_one_cause_and_hides_no_other() -> None:
    store = StateStore(SCHEMA)
    store.apply([register("n1", "web"), register("n1", disk="critical", memory="critical")])
    store.apply([register("n2", "web", a="critical"), register("n2", load="warning")])
    store.apply([register("n3", _node_maintenance="critical")])
    reply = finish(ServiceRowCache(None).read(store, 0))
    assert [(each.node, each.check_id) for each in reply.failed_nodes] == [("n1", "disk")]
    assert (reply.rows[0].on_failed_nodes, reply.rows[0].problem.node) == ({"n1": 1}, "n2")
    nodes = finish(NodeRowCache(None).read(store, 0)).rows
    assert [(row.problem.status, row.problem.service_name) for row in nodes] == [
        ("critical", ""),
        ("critical", "web"),
        ("maintenance", ""),
    ]


@pytest.mark.parametrize(
    ("own", "sidecar", "expected"),
    [
        ({"a": "critical"}, "critical", ("critical", False)),
        ({"a": "passing"}, "critical", ("critical", True)),
        ({"a": "warning"}, "critical", ("critical", True)),
        ({"a": "warning"}, "passing", ("warning", False)),
        ({"_service_maintenance:web": "critical"}, "critical", ("maintenance", False)),
    ],
)
@pytest.mark.parametrize("kind", [ServiceRowCache, NodeRowCache])
def test_sidecar_counts_for_its_instance(
    kind: type[RowCache], own: dict[str, str], sidecar: str, expected: tuple[str, bool]
) -> None:
    store = StateStore(SCHEMA)
    store.apply([register("n1", "web", **own), as_sidecar(register("n1", "proxy", listens=sidecar), "Web")])
    (row,) = finish(kind(None).read(store, 0)).rows
    assert (row.problem.status, row.problem.of_sidecar) == expected
    assert row.passing + row.warning + row.critical + row.maintenance == 1


def test_proxy_is_a_row_while_its_instance_is_missing() -> None:
    store = StateStore(SCHEMA)
    cache = ServiceRowCache(None)
    store.apply([register("n2", "web"), as_sidecar(register("n1", "proxy"), "web")])
    first = finish(cache.read(store, 0))
    assert [row.name for row in first.rows] == ["proxy", "web"]
    store.apply([register("n1", "web")])
    second = finish(cache.read(store, first.index))
    assert second.removed == ["proxy"]
    store.apply([c.Deregister(DeregisterRequest(node="n1", service_id="web"))])
    assert [row.name for row in finish(cache.read(store, second.index)).rows] == ["proxy", "web"]


@pytest.mark.parametrize(("readable", "critical"), [("web", 0), ("proxy", 1)])
def test_sidecar_is_not_folded_across_permissions(readable: str, critical: int) -> None:
    store = StateStore(SCHEMA)
    store.apply([register("n1", "web"), as_sidecar(register("n1", "proxy", listens="critical"), "web")])
    authorizer = Mock(allows=lambda resource, _access, name: resource == "node" or name == readable)
    assert [(row.name, row.critical) for row in finish(ServiceRowCache(authorizer).read(store, 0)).rows] == [(readable, critical)]
    assert [row.critical for row in finish(NodeRowCache(authorizer).read(store, 0)).rows] == [critical]


def test_all_rows_are_returned_if_changes_are_unknown() -> None:
    store = StateStore(SCHEMA)
    cache = ServiceRowCache(None)
    store.apply([register("n1", "web")])
    index = finish(cache.read(store, 0)).index
    store.apply([register("n1", "web", a="critical"), *[c.KV("set", str(number)) for number in range(CAPACITY)]])
    for since in (index, store.index + 1):
        reply = finish(cache.read(store, since))
        assert (reply.complete, reply.rows[0].critical) == (True, 1)


def test_recent_changes_have_times_and_former_states() -> None:
    store = StateStore(SCHEMA)
    store.apply([c.KV("set", "old"), register("Db", "web", time="1", a="passing"), register("Db", "web", time="2", a="critical")])
    store.feed.time = "3"
    store.apply([c.KV("set", "k"), c.KV("set", "k", b"v"), c.Deregister(DeregisterRequest(node="db"))])
    changes = finish(list_changes(store, RecentChangesRequest(), lambda _resource, _name: True)).changes
    found = [(each.time, each.kind, each.action, each.node or each.key, each.previous_status) for each in changes]
    assert sorted(found[:3]) == [
        ("3", "check", "deleted", "Db", "critical"),
        ("3", "node", "deleted", "Db", ""),
        ("3", "service", "deleted", "Db", ""),
    ]
    assert found[3:] == [
        ("3", "key", "modified", "k", ""),
        ("2", "check", "modified", "Db", "passing"),
        ("1", "service", "created", "Db", ""),
        ("1", "node", "created", "Db", ""),
        ("", "key", "created", "old", ""),
    ]


def test_search_ignores_case_and_hidden_keys() -> None:
    store = StateStore(SCHEMA)
    values = {"a": b"\xff" + ("İ" * 99 + "ÄRGER").encode(), "b/Ärger": None, "c": b"other", "hidden": "ärger".encode()}
    store.apply([c.KV("set", key, value) for key, value in values.items()])
    reply = finish(search_keys(store, KeySearchRequest(text="ärGer", limit=2), lambda key: key != "hidden"))
    assert [(each.in_name, each.excerpt) for each in reply.matches] == [(False, "İ" * 40 + "ÄRGER"), (True, "")]
    assert not reply.truncated
    assert finish(search_keys(store, KeySearchRequest(text="ärGer", limit=2), lambda _key: True)).truncated
