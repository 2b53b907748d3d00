"""Indexes and watches: each write affects exactly the reads whose result it changes (reference: HTTP API 1.9).

The test applies one write at a time to the same state, with every kind of read. Where Consul 1.8.7 changes the index of more
reads (of whole tables, or of missing data), this test is stricter.
"""

from typing import Any

import pytest

from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.rpc import requests as r
from discovery.state.containers.chunks import join_result
from discovery.state.containers.tables import MIN_INDEX
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA

from .reads import READS
from .store_helpers import (
    StoreHarness,
    check,
    config_entry,
    coordinates,
    deregistration,
    intention,
    query,
    registration,
    serf,
    service,
    session,
    uuid,
)

WEB = {"catalog web", "health web"}
WEB_CHECKS = {"checks web", "node checks n1", "ui node n1"}
UI = {"ui nodes", "ui services"}
CHECKS = {"state any", *UI}
N1 = {"node n1", "node n1 by id", "node n1 by id prefix", "ui node n1"}
N1_CHECKS = {"node checks n1", "ui node n1"}
KEY = {"key", "prefix", "prefix keys", "all keys"}
SESSIONS = {"sessions", "sessions n1"}
QUERIES = {"queries", "resolve"}
INTENTIONS = {"intentions", "match"}


def create_populated_store() -> StoreHarness:
    harness = StoreHarness()
    harness.register(
        "n1",
        id=uuid(71),
        node_meta={"rack": "1"},
        service=service("web", tags=["a"]),
        checks=[serf(), check("c", service_id="web"), check("own")],
    )
    harness.register("n1", skip_node_update=True, service=service("sidecar", id="sidecar", **proxy("web")))
    harness.register("n2", "10.0.0.2", service=service("db"), checks=[check("d", service_id="db")])
    harness.set("d/k")
    harness.set("e")
    harness.create_session(1, "n1", node_checks=["own"], lock_delay=5)
    harness.lock("d/lock", uuid(1))
    harness.create_session(2, "n2")
    harness.apply(coordinates(n1=1.0, n2=2.0))
    harness.apply(query(51, "q"))
    harness.apply(config_entry("service-defaults", "web", Protocol="http"))
    harness.apply(intention(61, "a", "b"))
    harness.apply(c.AutopilotChange(m.AutopilotConfig(min_quorum=1)))
    return harness


def proxy(destination: str) -> dict[str, Any]:
    return {"kind": "connect-proxy", "proxy": m.Proxy(destination_service_name=destination)}


def update(node: str, address: str = "10.0.0.1", **fields: Any) -> c.Register:
    return registration(node, address, skip_node_update=True, **fields)


N1_NODE: dict[str, Any] = {"id": uuid(71), "node_meta": {"rack": "1"}}

WRITES: list[tuple[str, c.Command, set[str]]] = [
    ("key changes", c.KV("set", "d/k", b"2"), KEY),
    ("key stays the same", c.KV("set", "d/k", b"v"), set()),
    ("other key changes", c.KV("set", "e", b"2"), {"other key", "all keys"}),
    ("key is created", c.KV("set", "d/none", b"2"), {"missing key", "prefix", "prefix keys", "all keys"}),
    ("key with a different prefix is created", c.KV("set", "g", b"2"), {"all keys"}),
    ("first key of a prefix is created", c.KV("set", "f/x", b"2"), {"all keys"}),
    ("key is deleted", c.KV("delete", "d/k"), KEY),
    ("missing key is deleted", c.KV("delete", "d/none"), set()),
    ("tree is deleted", c.KV("delete-tree", "d/"), KEY),
    ("all keys are deleted", c.KV("delete-tree", ""), {*KEY, "other key"}),
    ("empty tree is deleted", c.KV("delete-tree", "f/"), set()),
    ("condition fails", c.KV("cas", "d/k", b"2", index=999), set()),
    ("lock fails", c.KV("lock", "d/lock", b"v", session=uuid(2)), set()),
    (
        "node is created",
        registration("n3", "10.0.0.3"),
        {"nodes", "services with meta", *UI},
    ),
    (
        "node with an id is created",
        registration("n3", "10.0.0.3", id=uuid(79)),
        {"nodes", "services with meta", "missing node id", "node n1 by id prefix", "unknown id prefix", *UI},
    ),
    ("missing node is created", registration("n9", "10.0.0.9"), {"nodes", "services with meta", "missing node", *UI}),
    ("node stays the same", registration("n1", **N1_NODE), set()),
    (
        "node gets a new address",
        registration("n1", "10.1.1.1", **N1_NODE),
        {"nodes", "services with meta", "connect web", *N1, *WEB, *UI},
    ),
    ("service stays the same", update("n1", service=service("web", tags=["a"])), set()),
    (
        "service changes",
        update("n1", service=service("web", tags=["a"], port=81)),
        {"services", "services with meta", *WEB, *N1, *UI},
    ),
    (
        "service gets new tags",
        update("n1", service=service("web", tags=["b"])),
        {"services", "services with meta", *WEB, *N1, *UI},
    ),
    (
        "service is renamed",
        update("n1", service=service("nope", id="web", tags=["a"])),
        {"services", "services with meta", "missing service", *WEB, *N1, *UI},
    ),
    (
        "instance is created on a different node",
        update("n2", "10.0.0.2", service=service("web", tags=["a"])),
        {"services", "services with meta", "node n2", *WEB, *UI},
    ),
    (
        "different service is created on the node",
        update("n1", service=service("other")),
        {"services", "services with meta", *N1, *UI},
    ),
    (
        "missing service is created",
        update("n2", "10.0.0.2", service=service("nope")),
        {"services", "services with meta", "missing service", "node n2", *UI},
    ),
    (
        "service becomes native",
        update("n2", "10.0.0.2", service=service("db", connect=m.Connect(native=True))),
        {"services", "services with meta", "health db", "connect db", "node n2", *UI},
    ),
    (
        "instance is deregistered",
        deregistration("n1", service="web"),
        {"services", "services with meta", "state passing", *WEB, *N1, *WEB_CHECKS, *CHECKS},
    ),
    (
        "proxy is deregistered",
        deregistration("n1", service="sidecar"),
        {"services", "services with meta", "connect web", *N1, *UI},
    ),
    ("missing instance is deregistered", deregistration("n1", service="none"), set()),
    ("check stays the same", update("n1", checks=[check("c", service_id="web")]), set()),
    (
        "service check becomes critical",
        update("n1", checks=[check("c", m.CRITICAL, service_id="web")]),
        {"state passing", "state critical", *WEB, *WEB_CHECKS, *CHECKS},
    ),
    (
        "service check has a new output",
        update("n1", checks=[check("c", service_id="web", output="x")]),
        {"state passing", *WEB, *WEB_CHECKS, *CHECKS},
    ),
    (
        "node check becomes critical",
        update("n1", checks=[serf(m.CRITICAL)]),
        {"state passing", "state critical", "connect web", *WEB, *N1_CHECKS, *CHECKS},
    ),
    (
        "node check is created on a different node",
        update("n2", "10.0.0.2", checks=[serf()]),
        {"state passing", "health db", "node checks n2", *CHECKS},
    ),
    (
        "check is deregistered",
        deregistration("n1", check="c"),
        {"state passing", *WEB, *WEB_CHECKS, *CHECKS},
    ),
    ("missing check is deregistered", deregistration("n1", check="none"), set()),
    (
        "node is deregistered",
        deregistration("n1"),
        {
            *(
                "nodes",
                "services",
                "services with meta",
                "connect web",
                "state passing",
                "session",
                "unknown id prefix",
                "coordinate n1",
                "coordinates",
            ),
            *("prefix", "prefix keys", "all keys"),
            *(*N1, *WEB, *WEB_CHECKS, *CHECKS, *SESSIONS),
        },
    ),
    ("missing node is deregistered", deregistration("n9"), set()),
    ("session is created", session(3, "n1"), SESSIONS),
    (
        "session of a different node is destroyed",
        c.SessionChange(r.SessionRequest(op="destroy", session=m.Session(id=uuid(2)))),
        {"sessions", "sessions n2"},
    ),
    (
        "session with a lock is destroyed",
        c.SessionChange(r.SessionRequest(op="destroy", session=m.Session(id=uuid(1)))),
        {*SESSIONS, "session", "prefix", "prefix keys", "all keys"},
    ),
    ("missing session is destroyed", c.SessionChange(r.SessionRequest(op="destroy", session=m.Session(id=uuid(9)))), set()),
    ("coordinate changes", coordinates(n1=5.0), {"coordinates", "coordinate n1"}),
    ("coordinate stays the same", coordinates(n1=1.0), set()),
    ("coordinate of a missing node is ignored", coordinates(n9=1.0), set()),
    ("query changes", query(51, "q", op="update", service="x"), {"query", *QUERIES}),
    ("query is created", query(52, "r"), QUERIES),
    ("missing query is created", query(59, "r"), {"missing query", *QUERIES}),
    ("query is deleted", query(51, "q", op="delete"), {"query", *QUERIES}),
    ("missing query is deleted", query(59, "r", op="delete"), set()),
    (
        "entry changes",
        config_entry("service-defaults", "web", Protocol="grpc"),
        {"entries", "entries of kind", "entry"},
    ),
    ("entry stays the same", config_entry("service-defaults", "web", Protocol="http"), set()),
    ("entry of a different kind is created", config_entry("service-resolver", "web"), {"entries"}),
    (
        "missing entry is created",
        config_entry("service-defaults", "nope"),
        {"entries", "entries of kind", "missing entry"},
    ),
    ("entry is deleted", config_entry("service-defaults", "web", op="delete"), {"entries", "entries of kind", "entry"}),
    ("missing entry is deleted", config_entry("service-defaults", "nope", op="delete"), set()),
    ("intention changes", intention(61, "a", "c", op="update"), {"intention", *INTENTIONS}),
    ("intention is created", intention(62, "a", "d"), INTENTIONS),
    ("intention of other services is created", intention(62, "c", "d"), {"intentions"}),
    ("intention is deleted", intention(61, "a", "b", op="delete"), {"intention", *INTENTIONS}),
    ("autopilot changes", c.AutopilotChange(m.AutopilotConfig(min_quorum=3)), {"autopilot"}),
    ("nothing to reap", c.ReapTombstones(1), set()),
]
"""Description, command, and names of the reads in `READS` whose index must change."""


@pytest.mark.parametrize(("command", "expected"), [write[1:] for write in WRITES], ids=[write[0] for write in WRITES])
def test_write_affects_only_the_reads_it_changes(command: c.Command, expected: set[str]) -> None:
    harness = create_populated_store()
    if "all keys" in expected:
        # No key begins like the empty prefix, so it watches all keys.
        expected = {*expected, "empty prefix"}
    before = {name: read(harness.store) for name, read in READS.items()}
    watches = {name: harness.watch(*found.topics) for name, found in before.items()}
    harness.apply(command)
    after = {name: read(harness.store) for name, read in READS.items()}
    assert {name for name, watch in watches.items() if watch.fired} == expected
    assert {name for name in READS if after[name].index != before[name].index} == expected
    for name in READS:
        if name in expected:
            assert after[name].index == harness.store.index, name
        else:
            assert after[name].value == before[name].value, name
    assert min(found.index for found in after.values()) >= MIN_INDEX


def test_no_read_has_index_zero() -> None:
    store = StateStore(SCHEMA)
    assert {name: read(store).index for name, read in READS.items()} == dict.fromkeys(READS, MIN_INDEX)


def test_deleted_data_keeps_its_deletion_index_until_reaped() -> None:
    harness = create_populated_store()
    harness.deregister("n1")
    end = harness.store.index
    names = ("node n1", "node n1 by id", "health web", "node checks n1", "session", "sessions n1", "coordinate n1")
    harness.set("later")
    assert {READS[name](harness.store).index for name in names} == {end}
    assert harness.store.has_tombstones(end)
    watches = [harness.watch(*READS[name](harness.store).topics) for name in names]
    harness.apply(c.ReapTombstones(end))
    assert {READS[name](harness.store).index for name in names} == {MIN_INDEX}
    assert not any(watch.fired for watch in watches)
    assert not harness.store.has_tombstones(end)


def test_recreated_data_is_not_reaped() -> None:
    harness = create_populated_store()
    harness.deregister("n2")
    harness.register("n2", "10.0.0.2", service=service("db"))
    back = harness.store.index
    harness.apply(c.ReapTombstones(back))
    assert (
        harness.store.catalog_reads.check_service_nodes("db").index
        == harness.store.catalog_reads.node_services("n2").index
        == back
    )


def test_recreating_data_removes_its_tombstone() -> None:
    harness = StoreHarness()
    harness.register(service=service("web"))
    harness.deregister("n1", service="web")
    assert harness.store.has_tombstones(harness.store.index)
    harness.register(service=service("web"))
    assert not harness.store.has_tombstones(harness.store.index)


def test_commands_of_a_block_have_separate_indexes() -> None:
    harness = StoreHarness()
    harness.store.apply([registration("n1"), c.KV("set", "a", b"1"), registration("n2", "10.0.0.2"), c.KV("set", "b", b"1")])
    assert (
        join_result(harness.store.catalog_reads.nodes()).index,
        harness.store.catalog_reads.node_services("n1").index,
        harness.store.kv.get("a").index,
    ) == (3, 1, 2)


def test_unused_check_status_is_reaped() -> None:
    harness = StoreHarness()
    harness.register(checks=[check("c", "odd")])
    assert join_result(harness.store.catalog_reads.checks_in_state("odd")).index == 1
    harness.register(checks=[check("c", m.WARNING)])
    harness.register(checks=[check("c", m.PASSING)])
    assert join_result(harness.store.catalog_reads.checks_in_state("odd")).index == 2
    harness.apply(c.ReapTombstones(3))
    assert join_result(harness.store.catalog_reads.checks_in_state("odd")).index == MIN_INDEX
    assert join_result(harness.store.catalog_reads.checks_in_state(m.WARNING)).index == 3
