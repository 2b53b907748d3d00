"""The holder of an exclusive name, compared with a model that remembers since when each instance has been healthy."""

import random

import pytest
from msgspec.structs import replace

from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.rpc import requests as r
from discovery.model.selection.exclusive import list_rivals
from discovery.model.selection.instances import Policy, find_meta_warnings, select_instances
from discovery.state.containers.chunks import join_result
from discovery.state.store import StateStore
from tests.framework.plugins.tiers import split_cases
from tests.framework.schema import SCHEMA
from tests.unit.state.store_helpers import StoreHarness, check, check_op, deregistration, registration, serf, service

META = {"exclusive": "true"}
NODES = ("a", "B", "c", "d")


def register(node, status=m.PASSING, meta=META, name="db", time=""):
    checks = [check("role", status, service_id="db")]
    return replace(registration(node, service=service("db", service=name, meta=meta), checks=checks), time=time)


def read_marks(store, name="db", **options):
    return {each.node.node: each.exclusive for each in store.catalog_reads.check_service_nodes(name, **options).value}


def create_store(*commands):
    store = StateStore(SCHEMA)
    assert not any(store.apply([c.UseExclusiveNames(), *commands]))
    return store


def draw_command(rng):
    node = rng.choice(NODES)
    status = rng.choice([m.PASSING, m.PASSING, m.WARNING, m.CRITICAL])
    commands = {
        8: register(node, status, rng.choice([META, META, None]), rng.choice(["db", "db", "DB", "other"])),
        4: registration(node, check=check("role", status, service_id="db", output=str(rng.random()))),
        3: registration(node, check=serf(status)),
        2: deregistration(node, check=rng.choice(["role", m.SERF_CHECK_ID])),
        1: deregistration(node, service=rng.choice(["db", ""])),
        # This transaction fails after its first change.
        1.5: c.Txn(r.TxnRequest(ops=[check_op("set", node, "disk", m.CRITICAL), check_op("set", "missing")])),
    }
    return rng.choices(list(commands.values()), list(commands))[0]


@pytest.mark.parametrize("seed", split_cases(short=range(5), long=range(5, 100)))
def test_holder_has_been_healthy_for_longest(seed):
    rng = random.Random(seed)
    store = create_store()
    twin = create_store()
    since = {"db": {}, "other": {}}
    for step in range(300):
        command = draw_command(rng)
        before = {name: store.catalog_reads.check_service_nodes(name) for name in since}
        store.apply([command])
        twin.apply([command])
        # Only the leader tries registrations, and only this server starts from snapshots.
        twin.is_registered(register(rng.choice(NODES), m.CRITICAL).request)
        if rng.random() < 0.1:
            twin.restore(list(twin.capture().chunks()))
        for name, known in since.items():
            result = store.catalog_reads.check_service_nodes(name)
            rows = result.value
            assert result.index > before[name].index or rows == before[name].value
            assert rows == twin.catalog_reads.check_service_nodes(name).value
            assert rows == join_result(store.catalog_reads.large_service(name)).value
            if not any(each.service.meta for each in rows):
                since[name] = {}
                assert not any(each.exclusive for each in rows)
                continue
            healthy = [each.node.node for each in rows if all(one.status != m.CRITICAL for one in each.checks)]
            since[name] = times = {node: known.get(node, step) for node in healthy}
            holders = [each.node.node for each in rows if each.exclusive == "holder"]
            assert [times[node] for node in holders] == sorted(times.values())[:1]
            assert all(each.exclusive for each in rows)
            assert len(list_rivals(rows)) == len(healthy) - len(holders)
            assert [each.node.node for each in select_instances(rows, Policy()).instances] == holders
    assert list(store.capture().chunks()) == list(twin.capture().chunks())


def test_store_keeps_no_queue_before_the_command():
    store = StateStore(SCHEMA)
    store.apply([register("a"), register("b")])
    assert read_marks(store) == {"a": "", "b": ""}
    assert store.capture().capabilities == []
    watch = store.watches.watch(store.catalog_reads.check_service_nodes("db").topics)
    store.apply([c.UseExclusiveNames()])
    assert watch.fired
    assert read_marks(store) == {"a": "holder", "b": "standby"}


def test_running_service_gives_its_name_to_the_longest_healthy():
    store = create_store(
        register("a", m.CRITICAL, None, time="2026-01-01T00:00:01Z"),
        register("b", m.PASSING, None, time="2026-01-01T00:00:02Z"),
        register("a", m.PASSING, None, time="2026-01-01T00:00:03Z"),
        registration("b", check=check("role", service_id="db", output="new")),
        register("a", time="2026-01-01T00:00:04Z"),
    )
    assert read_marks(store) == {"a": "standby", "b": "holder"}


def test_new_instance_without_checks_does_not_take_the_name():
    store = create_store(
        replace(registration("a", check=serf()), time="2026-01-01T00:00:01Z"),
        register("b", meta=None, time="2026-01-01T00:00:02Z"),
        registration("a", service=service("db", meta=META)),
    )
    assert read_marks(store) == {"a": "standby", "b": "holder"}


@pytest.mark.parametrize("destination_id", ["db", ""])
def test_sidecar_has_the_mark_of_its_instance(destination_id):
    proxy = m.Proxy(destination_service_name="db", destination_service_id=destination_id)
    sidecar = service("db-proxy", kind="connect-proxy", proxy=proxy, meta=META)
    store = create_store(register("a"), register("b"), *(registration(node, service=sidecar) for node in "ba"))
    assert read_marks(store, connect=True) == read_marks(store, "db-proxy") == {"a": "holder", "b": "standby"}
    store.apply([register("a", m.CRITICAL)])
    assert read_marks(store, connect=True) == read_marks(store, "db-proxy") == {"a": "standby", "b": "holder"}
    store.apply([register(node, meta=None) for node in "ab"])
    assert read_marks(store, connect=True) == {"a": "", "b": ""}


def test_other_services_on_the_holders_node_do_not_change():
    harness = StoreHarness(create_store(register("a"), register("b"), registration("b", service=service("web"))))
    watch = harness.watch(*harness.store.catalog_reads.check_service_nodes("web").topics)
    harness.apply(register("a", m.CRITICAL))
    assert not watch.fired
    assert read_marks(harness.store, "web") == {"b": ""}


@pytest.mark.parametrize(
    ("text", "has_effect", "warnings"), [("true", True, 0), ("1", True, 0), ("false", False, 0), ("yes", False, 1)]
)
def test_value_either_has_an_effect_or_a_warning(text, has_effect, warnings):
    assert bool(read_marks(create_store(register("a", meta={"exclusive": text})))["a"]) == has_effect
    assert len(list(find_meta_warnings({"exclusive": text}))) == warnings


@pytest.mark.parametrize(("key", "warnings"), [("Exclusive", 1), ("PREFER_ZONE", 1), ("Panic_Threshold", 1), ("Owner", 0)])
def test_key_in_another_case_has_a_warning(key, warnings):
    assert len(list(find_meta_warnings({key: "1"}))) == warnings
