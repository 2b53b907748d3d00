"""A read of the mesh wakes for every change of its result, and not for the entries of other services."""

import random
from functools import partial

import pytest

from discovery.base.errors import InvalidRequest
from discovery.features.mesh.chains.records import ChainOverrides
from discovery.features.mesh.rpc import peers
from discovery.features.mesh.state import State as MeshState
from discovery.features.mesh.state.intentions import pair_key
from discovery.model.commands import ReapTombstones
from discovery.model.mesh.peers import MeshPeer
from discovery.model.query_results import QueryResult
from tests.framework.plugins.tiers import split_cases
from tests.unit.state.store_helpers import StoreHarness, config_entry, intention, registration, service

NAMES = ["a", "b", "c"]
GATEWAYS = ("ingress-gateway", "terminating-gateway")


@pytest.fixture(autouse=True)
def one_peer(monkeypatch):
    monkeypatch.setattr(
        peers, "_read_foreign", lambda *_, **__: QueryResult(1, [MeshPeer(name="east", trust_domain="east.consul", roots=[])], ())
    )


def list_reads(store, name):
    mesh = store.feature(MeshState)
    return {
        "chain": partial(mesh.chains.compile, name, "dc1", ChainOverrides(), "example.consul"),
        "callers": partial(peers.read_callers, store, name, "dc1"),
        "proxy of the gateway": partial(mesh.api_gateways.read_for_proxy, name),
        **{by: partial(mesh.intentions.match, by, [("default", name)]) for by in ("source", "destination")},
        **{how: partial(store.catalog_reads.check_service_nodes, name, **{how: True}) for how in ("connect", "ingress")},
        **{kind: partial(store.config_entries.get, kind, name) for kind in ("api-gateway", "bound-api-gateway", "http-route")},
    }


def draw_change(rng, names, *, is_shared):
    """Return a command that names only `names`. With `is_shared`, it may also change what all services depend on."""

    def name():
        return rng.choice([str.lower, str.lower, str.upper])(rng.choice(names))

    def pattern():
        return "*" if is_shared and rng.random() < 0.2 else name()

    def some(draw=name):
        return [{"Name": each} for each in sorted({draw().lower() for _ in range(2)})]

    protocol = rng.choice(["http", "http", "tcp"])
    tls = {"Certificates": [{"Name": name()}]} if rng.random() < 0.3 else None
    entries = {
        "service-defaults": {"Protocol": protocol},
        "service-resolver": rng.choice([{"Redirect": {"Service": name()}}, {"Failover": {"*": {"Service": name()}}}, {}]),
        "service-splitter": {"Splits": [{"Weight": 100, "Service": name()}]},
        "service-router": {"Routes": [{"Destination": {"Service": name()}}]},
        "service-intentions": {"Sources": [each | {"Action": rng.choice(["allow", "deny"])} for each in some(pattern)]},
        "terminating-gateway": {"Services": some(pattern)},
        "ingress-gateway": {"Listeners": [{"Port": 80, "Services": some(pattern)}]},
        "api-gateway": {"Listeners": [{"Name": "l", "Port": 80, "Protocol": protocol, "TLS": tls}]},
        "http-route": {"Parents": some(), "Rules": [{"Services": some()}]},
        "tcp-route": {"Parents": some(), "Services": some()},
        "inline-certificate": {"Certificate": name(), "PrivateKey": "key"},
    }
    fixed = {"proxy-defaults": "global", "exported-services": "default"}
    if is_shared:
        entries["proxy-defaults"] = {"Config": {"protocol": protocol}}
        entries["exported-services"] = {"Services": [{"Name": name(), "Consumers": [{"Peer": "east"}]}]}
    if rng.random() < 0.25:
        number = rng.randrange(4) + 10 * is_shared
        spaces = {field: rng.choice(["default"] * 5 + ["other", "*"]) for field in ("source_ns", "destination_ns")}
        return intention(number, pattern(), pattern(), op=rng.choice(["create", "update", "delete"]), **spaces)
    kind = rng.choice(list(entries))
    own = fixed.get(kind) or (pattern() if kind == "service-intentions" else name())
    return config_entry(kind, own, op=rng.choice(["upsert", "upsert", "delete"]), **entries[kind])


def create_mesh():
    harness = StoreHarness()
    for name in NAMES:
        harness.apply(registration(service=service(name)))
        for kind in GATEWAYS:
            harness.apply(registration(kind, service=service(name, kind=kind)))
    return harness


def observe(harness, names):
    """Return the result and a watch of each read that succeeds."""
    found = {}
    for name in names:
        for title, read in list_reads(harness.store, name).items():
            try:
                result = read()
            except InvalidRequest:
                continue
            found[title, name] = result, harness.watch(*result.topics)
    return found


@pytest.mark.parametrize("seed", split_cases(short=range(6), long=range(6, 100)))
def test_no_watch_misses_a_change_and_no_index_decreases(seed):
    rng = random.Random(seed)
    harness = create_mesh()
    before = observe(harness, NAMES)
    for _ in range(120):
        is_reaped = rng.random() < 0.1
        command = ReapTombstones(harness.store.index) if is_reaped else draw_change(rng, NAMES, is_shared=True)
        harness.apply(command)
        after = observe(harness, NAMES)
        for key, (old, watch) in before.items():
            if key not in after:
                assert watch.fired, (key, command)
                continue
            new = after[key][0]
            assert watch.fired or new.value == old.value, (key, command)
            assert new.index > old.index if watch.fired else new.index == old.index, (key, command)
        before = after


@pytest.mark.parametrize("seed", range(3))
def test_entries_of_other_services_wake_nobody(seed):
    rng = random.Random(seed)
    harness = create_mesh()
    for _ in range(60):
        harness.apply(draw_change(rng, NAMES, is_shared=True))
    before = observe(harness, NAMES)
    for _ in range(100):
        harness.apply(draw_change(rng, ["x", "y"], is_shared=False))
    assert len(before) > 20
    assert [key for key, (_, watch) in before.items() if watch.fired] == []


@pytest.mark.parametrize("seed", range(3))
def test_match_from_indexes_agrees_with_the_list(seed):
    rng = random.Random(seed)
    harness = StoreHarness()
    intentions = harness.store.feature(MeshState).intentions
    for _ in range(200):
        harness.apply(draw_change(rng, NAMES, is_shared=True))
        for side, by in enumerate(("source", "destination")):
            patterns = {(space, name) for space in ("default", "*") for name in ("a", "*")}
            expected = [each for each in intentions.list_all().value if pair_key(each)[side] in patterns]
            assert intentions.match(by, [("default", "A")]).value == [expected]
