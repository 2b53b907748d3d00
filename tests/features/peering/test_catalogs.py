"""A peer's catalog with generated imports: its memory, its indexes, and its agreement with the local catalog."""

import gc
import random
import tracemalloc
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import msgspec
import pytest
from msgspec.structs import replace

from discovery.features.peering import schema as s
from discovery.features.peering.exporter import summarize_checks
from discovery.features.peering.state import State
from discovery.model.records import CheckServiceNode, Connect, HealthCheck, Node, NodeService, PeerMeta, Proxy, Weights
from discovery.state.containers.chunks import join_chunks
from discovery.state.database import SnapshotVerifier
from discovery.state.store import StateStore
from tests.framework.heap import freeze_heap, read_traced_bytes
from tests.framework.plugins.tiers import split_cases
from tests.framework.schema import SCHEMA
from tests.unit.state.store_helpers import StoreHarness

SLACK_BYTES: Final = 60_000
"""Memory that does not depend on the imports, such as that of an empty store."""
SHAPES: Final = ("plain", "names", "tags", "metadata", "shared node", "services", "sidecars")


def generate_text(rng: random.Random, length: int) -> str:
    """Return a text in which one character decides how many bytes all of them take."""
    return f"{rng.choice('aAä€😀')}{rng.getrandbits(40):x}".ljust(length, "x")


def generate_import(rng: random.Random, name: str, shape: str) -> s.ServiceImport:
    """Return a command with new names."""
    length = rng.randrange(4000) if shape == "names" else 0
    instances = []
    for _ in range(1 if shape == "services" else rng.randint(1, 30)):
        node = Node(str(uuid.UUID(int=rng.getrandbits(128))), generate_text(rng, length), "10.0.0.1")
        service = NodeService(id=generate_text(rng, length), service=name)
        if shape == "tags":
            service = replace(service, tags=[f"{each:x}" * rng.choice([1, 1, 20]) for each in range(rng.randrange(400))])
        elif shape == "metadata":
            node = replace(node, meta={f"{each:x}": rng.choice(["", "ab"]) for each in range(rng.randrange(400))})
        elif shape in ("services", "sidecars"):
            connect = Connect(peer_meta=PeerMeta([generate_text(rng, 0)], [generate_text(rng, 0)], "tcp"))
            proxy = Proxy(destination_service_name=name.upper())
            service = replace(service, kind="connect-proxy", tags=["a"], proxy=proxy, connect=connect, weights=Weights(999, 999))
        elif shape == "shared node":
            node = Node(node="shared", meta={"a": generate_text(rng, 4000)} if name == "s9" else None)
        instances.append(summarize_checks(node, service, [HealthCheck(status=rng.choice(["passing", "critical"]))]))
    encoded = msgspec.msgpack.encode(s.ServiceImport("a", name, instances))
    return msgspec.msgpack.decode(encoded, type=s.ServiceImport)


def fill_caches(store: StateStore, names: list[str]) -> None:
    reads = store.reads_of("a")
    for result in (reads.service_dump(), reads.service_summaries()):
        list(result.value)
    for name in names:
        reads.check_service_nodes(name)


@pytest.fixture(autouse=True)
def frozen_heap() -> Iterator[None]:
    with freeze_heap():
        yield


@contextmanager
def trace_memory() -> Iterator[None]:
    gc.collect()
    gc.disable()
    tracemalloc.start()
    try:
        yield
    finally:
        tracemalloc.stop()
        gc.enable()


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("seed", split_cases(short=[0], exhaustive=range(1, 4)))
def test_peer_uses_only_the_memory_that_is_counted(shape: str, seed: int) -> None:
    rng, store, copy = random.Random(seed), StateStore(SCHEMA), StateStore(SCHEMA)
    store.apply([s.TokenCreation("a", "a", None, "secret")])
    copy.restore(store.capture().chunks())
    names = [f"S{number}" for number in range(200 if shape == "services" else 10)]
    fill_caches(store, names)
    fill_caches(copy, names)
    with trace_memory():
        for _ in range(3):
            for name in names:
                assert store.apply([generate_import(rng, name, shape)]) == [None]
            counted = store.feature(State).imports.rows["a"].size_bytes
            assert read_traced_bytes() < counted + SLACK_BYTES
            fill_caches(store, names)
        assert counted / 8 < (stored := read_traced_bytes()) < counted + SLACK_BYTES

        copy.restore(store.capture().chunks())
        fill_caches(copy, names)
        assert read_traced_bytes() - stored < counted + 2 * SLACK_BYTES
        assert copy.feature(State).imports.rows["a"].size_bytes == counted

        for each in (store, copy):
            each.apply([s.PeeringEnd("a", is_deletion=True)])
        assert tracemalloc.get_traced_memory()[0] < counted / 2 + 8 * SLACK_BYTES
        assert read_traced_bytes() < 3 * SLACK_BYTES


def test_verification_keeps_no_imports() -> None:
    rng, store = random.Random(0), StateStore(SCHEMA)
    store.apply([s.TokenCreation("a", "a", None, "secret"), *(generate_import(rng, str(each), "names") for each in range(10))])
    chunks = list(store.capture().chunks())
    verifier = SnapshotVerifier(SCHEMA)
    with trace_memory():
        for chunk in chunks:
            list(verifier.feed(chunk))
        verifier.finish()
        assert read_traced_bytes() < store.feature(State).imports.rows["a"].size_bytes / 20


def read_everything(store: StateStore, peer: str) -> list[tuple[int, object]]:
    """Return the index and the value of each kind of read. The values have no indexes and no name of a peer."""
    reads, meta = store.reads_of(peer), {"rack": "1"}
    results: list[Any] = [reads.nodes(), reads.nodes(meta), reads.nodes(None, "2"), reads.node_dump()]
    results += [reads.services_on_nodes(None), reads.services_on_nodes(meta), reads.service_nodes("", address="10.0.0.1")]
    results += [*map(reads.service_dump, (None, "", "connect-proxy")), reads.gateways("mesh-gateway")]
    results += [*map(reads.checks_in_state, ("any", "passing", "Critical")), reads.checks_in_state("any", meta)]
    for node in ("n1", "N2", "none", "a1", "a", "ab", "A2000000-91c4-4f0b-8a77-5b2e9c1d4f38"):
        results += [reads.node_services(node), reads.node_service_list(node), reads.node_info(node), reads.node_checks(node)]
    for name in ("api", "DB", "db-sidecar-proxy", "none"):
        results += [reads.large_service(name), reads.large_service_nodes(name), reads.service_checks(name, meta)]
        results += [reads.check_service_nodes(name, tags=["V1"], meta=meta), reads.check_service_nodes(name, ingress=True)]
        for connect in (False, True):
            results += [reads.check_service_nodes(name, connect=connect), reads.service_nodes(name, connect=connect)]
            results.append(reads.instance_keys(name, connect=connect))

    def simplify(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: simplify(each) for key, each in value.items() if key not in ("CreateIndex", "ModifyIndex", "PeerName")}
        return list(map(simplify, value)) if isinstance(value, list | tuple) else value

    values = (join_chunks(each.value) if isinstance(each.value, Iterator) else each.value for each in results)
    simple = (value if isinstance(value, set) else simplify(msgspec.to_builtins(value)) for value in values)
    return [(result.index, value) for result, value in zip(results, simple, strict=True)]


@pytest.mark.parametrize("seed", split_cases(short=[0], long=range(1, 4)))
def test_reads_equal_those_of_a_local_catalog_and_changes_raise_their_index(seed: int) -> None:
    rng, store = random.Random(seed), StateStore(SCHEMA)
    store.apply([s.TokenCreation("a", "a", None, "secret")])
    expected: dict[tuple[str, str], CheckServiceNode] = {}
    before = read_everything(store, "a")
    for _ in range(30):
        name, instances = rng.choice(["api", "db", "db-sidecar-proxy"]), []
        for number in rng.sample(range(4), rng.randrange(4)):
            node_id = f"a{number}000000-91c4-4f0b-8a77-5b2e9c1d4f38"
            node = Node(node_id, f"n{number}", f"10.0.0.{number}", "dc1", meta={"rack": str(number % 2)})
            service = NodeService(id=rng.choice([name, "moving"]), service=name, tags=rng.sample(["v1", "v2"], 1))
            if name == "db-sidecar-proxy":
                service = replace(service, kind="connect-proxy", proxy=Proxy(destination_service_name="db"))
            instances.append(summarize_checks(node, service, [HealthCheck(status=rng.choice(["passing", "critical"]))]))
        store.apply([s.ServiceImport("a", name, instances)])
        if rng.random() < 0.3:
            store.restore(store.capture().chunks())
        expected = {key: each for key, each in expected.items() if each.service.service != name}
        expected |= {(each.node.node, each.service.id): each for each in instances}
        local = StoreHarness()
        for each in expected.values():
            node = each.node
            local.register(node.node, node.address, id=node.id, node_meta=node.meta, service=each.service, checks=each.checks)
        after = read_everything(store, "a")
        for (_, value), (_, local_value) in zip(after, read_everything(local.store, ""), strict=True):
            assert value == local_value
        assert all(new[0] > old[0] or (new[0] == old[0] and new[1] == old[1]) for old, new in zip(before, after, strict=True))
        before = after
