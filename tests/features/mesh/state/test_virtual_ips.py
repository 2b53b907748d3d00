"""The allocator of virtual IPs with generated histories, against a model that looks at the whole state."""

import random
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.features.mesh.schema import ConfigEntryChange, VirtualIpChange
from discovery.features.mesh.state import State as MeshState
from discovery.features.mesh.state import virtual_ips
from discovery.model import commands as c
from discovery.model.mesh.virtual_ips import VirtualIp
from discovery.model.query_results import QueryResult
from discovery.model.records import Connect, NodeService, Proxy, ServiceAddress
from discovery.model.rpc import requests as r
from discovery.state.digest import compute_digests
from discovery.state.store import StateStore
from tests.framework.plugins.tiers import split_cases
from tests.framework.schema import SCHEMA

NAMES = ("a", "A", "b", "c", "d", "e")
GATEWAYS = ("out", "exit")
MANUAL = ("10.0.0.1", "10.0.0.2", "fd00::1")


def register(service: NodeService) -> c.Register:
    return c.Register(r.RegisterRequest(node="n1", address="10.0.0.1", service=service))


def write_entry(kind: str, name: str, *, exists: bool = True, **entry: Any) -> ConfigEntryChange:
    return ConfigEntryChange(r.ConfigEntryRequest(op="upsert" if exists else "delete", kind=kind, name=name, entry=entry))


def generate(rng: random.Random) -> c.Command:
    name, instance, exists = rng.choice(NAMES), f"i{rng.randrange(4)}", rng.random() < 0.35
    forged = {"consul-virtual": ServiceAddress("240.9.9.9", 1), "consul-virtual:x": ServiceAddress("240.9.9.9", 0)}
    common: dict[str, Any] = {"id": instance, "port": 80, "tagged_addresses": rng.choice([None, forged])}
    linked = [{"Name": each} for each in rng.sample(("A", "b", "c", "*"), rng.randrange(3))]
    commands: list[c.Command] = [
        register(NodeService(kind="connect-proxy", service="proxy", proxy=Proxy(destination_service_name=name), **common)),
        register(NodeService(service=name, connect=Connect(native=True), **common)),
        register(NodeService(kind="terminating-gateway", service=rng.choice(GATEWAYS), **common)),
        register(NodeService(id=instance, service=name)),
        c.Deregister(r.DeregisterRequest(node="n1", service_id=rng.choice([instance, instance, ""]))),
        write_entry(rng.choice(["service-defaults", "service-resolver"]), name, exists=exists),
        write_entry("service-intentions", rng.choice([name, "*"]), exists=exists, Sources=[{"Name": "x", "Action": "deny"}]),
        write_entry("terminating-gateway", rng.choice(GATEWAYS), Services=linked),
    ]
    return rng.choice(commands)


def list_referenced(store: StateStore) -> set[str]:
    names = set(store.catalog.services.by_connect_name)
    for (kind, name), entry in store.config_entries.table.rows.items():
        names |= {each["Name"].lower() for each in entry["Services"]} if kind == "terminating-gateway" else {name}
    return names - {"*"}


def expect_tags(store: StateStore, service: NodeService) -> dict[str, ServiceAddress]:
    rows = store.catalog.virtual_ips.rows
    if service.kind == "terminating-gateway":
        entry = store.config_entries.table.rows.get((service.kind, service.service), {})
        linked = [rows[each["Name"].lower()] for each in entry.get("Services", ()) if each["Name"] != "*"]
        return {f"consul-virtual:{row.name}": ServiceAddress(row.address, 0) for row in linked}
    if not service.kind and not service.connect.native:
        return {}
    return {
        "consul-virtual": ServiceAddress(rows[(service.proxy.destination_service_name or service.service).lower()].address, 80)
    }


def read_all(store: StateStore) -> list[Any]:
    reads = store.catalog_reads
    services = [reads.check_service_nodes(name, connect=flag) for name in (*NAMES, *GATEWAYS, "proxy") for flag in (False, True)]
    rows = map(store.catalog.virtual_ips.get, NAMES)
    addresses = [QueryResult(each.index, each.value and replace(each.value, gateways=()), ()) for each in rows]
    return [reads.node_services("n1"), *services, *addresses]


def digest(store: StateStore) -> Any:
    steps = compute_digests(SCHEMA, store.capture(), b"")
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return end.value


@pytest.mark.parametrize("seed", split_cases(short=range(6), long=range(6, 12)))
def test_generated_history_keeps_addresses_unique_stable_and_complete(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """`older` skips the commands, which are disposable. `late` skips them at first, as a server that was rolled back."""
    count = 7 if seed % 2 else virtual_ips.ADDRESS_COUNT
    monkeypatch.setattr(virtual_ips, "ADDRESS_COUNT", count)
    monkeypatch.setattr(virtual_ips, "BATCH_SIZE", 1 + seed % 3)
    rng, (leader, older, late) = random.Random(seed), (StateStore(SCHEMA) for _ in range(3))
    mesh, ever_used = leader.feature(MeshState), set[str]()
    table, comparison = mesh.virtual_ips.table.rows, mesh.virtual_ips.compare_with(mesh.intentions)

    def apply(command: c.Command) -> None:
        is_own = isinstance(command, VirtualIpChange)
        before, listed = read_all(leader), mesh.virtual_ips.list_all()
        leader.apply([command])
        older.apply([c.Skipped() if is_own else command])
        late.apply([c.Skipped() if is_own and leader.index < 60 else command])
        for old, new in zip(before, read_all(leader), strict=True):
            assert new.value == old.value or new.index > old.index or not is_own, command
        if isinstance(command, VirtualIpChange) and command.version:
            after = mesh.virtual_ips.list_all()
            shown = [[(row.name, row.address, row.manual) for row in each.value] for each in (listed, after)]
            assert (after.index > listed.index) == (shown[0] != shown[1])

    for _ in range(80):
        before = dict(table)
        for _ in range(rng.randint(1, 3)):
            apply(generate(rng))
        if manual := mesh.virtual_ips.plan_manual(rng.choice(NAMES), rng.sample(MANUAL, rng.randrange(3))):
            apply(manual)
        for _ in range(comparison.count_steps()):
            if command := comparison.compare():
                apply(command)
        assert comparison.compare() is None
        assert table.keys() == list_referenced(leader)
        addresses = [address for row in table.values() for address in (row.address, *row.manual)]
        assert len(addresses) == len(set(addresses))
        assert all(row.address == before[name].address for name, row in table.items() if name in before)
        new = {row.address for name, row in table.items() if name not in before}
        assert ever_used.isdisjoint(new) or len(ever_used | new) == count
        ever_used |= new
        for service in leader.catalog_reads.node_service_list("n1").value.services or ():
            assert (service.tagged_addresses or {}) == expect_tags(leader, service)
        assert late.catalog.virtual_ips.rows in ({}, table)
    assert digest(leader) == digest(older)
    apply(mesh.virtual_ips.plan_repetition())
    assert [each.value for each in read_all(late)] == [each.value for each in read_all(leader)]


def test_restore_issues_no_address_twice_and_refuses_an_earlier_plan() -> None:
    store = StateStore(SCHEMA)
    store.apply([VirtualIpChange(0, 1, [VirtualIp("a", "240.0.0.1")], [])])
    backup = b"".join(store.capture().chunks())
    planned = VirtualIpChange(store.index, 2, [VirtualIp("b", "240.0.0.2")], [])
    assert store.apply([planned, c.RestoreChunk(restore_id="r", data=backup, last=True), planned]) == [True, None, False]
    store.apply([write_entry("service-defaults", "c")])
    mesh = store.feature(MeshState)
    command = mesh.virtual_ips.compare_with(mesh.intentions).compare()
    assert command is not None
    assert (command.rows, command.released) == ([VirtualIp("c", "240.0.0.3")], ["a"])
