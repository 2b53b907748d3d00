"""Digests of the state: equal for every history of the same log, and different for other data."""

from collections.abc import Sequence
from random import Random
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.features.etcd.state import operations as o
from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.rpc import requests as r
from discovery.state.digest import compute_digests
from discovery.state.features import import_state
from discovery.state.snapshot import Snapshot
from discovery.state.store import StateStore
from tests.features.etcd.state.helpers import RandomOperations, command, finish
from tests.framework.plugins.tiers import split_examples
from tests.framework.schema import SCHEMA, decode_block

from .commands import checks, commands, nodes, registrations, services
from .fixed_log import FEATURE_LOGS, LOG, TIME, apply_blocks
from .store_helpers import check, encode_snapshot, registration, service

FIXED_BLOCKS = [block for block in (*LOG, *(block for log in FEATURE_LOGS for block in log.blocks)) if len(block) < 100]
"""Every type of command of every feature, which `test_fixed_log.py` enforces."""
BACKUP = "restore a backup"
RECOVERY = "recover from the loss of a majority"

orders = st.permutations([("a", "1"), ("b", "2")]).map(dict)
configs = st.sampled_from([None, {"x": {2: 1.0, 1: True}}, {"x": 1}])
instances = st.builds(
    lambda base, meta, config: replace(base, meta=meta, proxy=replace(base.proxy, config=config)), services, orders, configs
)
timed_checks = st.builds(lambda base, interval: replace(base, interval=interval), checks, st.sampled_from(["", "1s", "2s"]))
spelled_nodes = st.builds(lambda name, spell: spell(name), nodes, st.sampled_from([str.lower, str.upper]))
sharing_registrations = st.builds(
    lambda base, node, instance, given: c.Register(replace(base, node=node, service=instance, check=given), TIME),
    registrations, spelled_nodes, instances, timed_checks,
)  # fmt: skip
etcd_blocks = st.integers().map(lambda seed: [command(RandomOperations(Random(seed + n), [1, 2, 4, 8]).any()) for n in range(6)])
lease_commands = st.sampled_from([command(o.LeaseGrant(7, 5)), command(o.LeaseGrant(6, 5)), command(o.LeaseRevoke(7))])
blocks = st.one_of(
    st.lists(commands, max_size=5),
    st.lists(sharing_registrations, max_size=3),
    st.lists(lease_commands, max_size=3),
    etcd_blocks,
    st.sampled_from(FIXED_BLOCKS),
    st.sampled_from([BACKUP, RECOVERY]),
)
steps = st.lists(st.tuples(blocks, st.booleans()), min_size=3, max_size=15)
"""Entries of a log, each with whether one server restarts from a snapshot after it."""


def digests_of(store: StateStore, secret: bytes = b"") -> dict[str, str]:
    digests: dict[str, str] = finish(compute_digests(SCHEMA, store.capture(), secret))
    return digests


def apply(log: Sequence[c.Command], store: StateStore | None = None) -> StateStore:
    """Apply commands as a server does, which decodes them from its log."""
    store = store or StateStore(SCHEMA)
    store.apply(decode_block(c.encode_block(log)))
    return store


def reload(store: StateStore) -> StateStore:
    loaded = StateStore(SCHEMA)
    loaded.restore(store.capture().chunks())
    return loaded


def do_local_work(store: StateStore, block: Sequence[c.Command]) -> None:
    """Do what only some servers do between two entries: load features, try commands, and drop outdated records."""
    for feature in SCHEMA.owners.values():
        store.feature(import_state(feature))
    for each in block:
        if isinstance(each, c.Register):
            store.is_registered(each.request)
    store.has_tombstones(store.index)
    store.take_released_locks()


def instance(node: str, **meta: str) -> c.Command:
    return registration(node, service=replace(service("web"), meta=meta))


SHARED_MAP = [
    instance("b", x="1", y="2"),
    instance("a", z=""),
    instance("c", y="2", x="1"),
    c.Deregister(r.DeregisterRequest(node="a")),
]
RENAMED_NODE = [registration("n", checks=[check("c")]), registration("N")]


@split_examples(short=50, long=150)
@given(steps)
@example([(SHARED_MAP, True)])
@example([(RENAMED_NODE, True)])
def test_digests_do_not_depend_on_the_history_of_a_server(log: list[tuple[Any, bool]]) -> None:
    leader, restarted, backup = StateStore(SCHEMA), StateStore(SCHEMA), b""
    for block, restarts in log:
        if block == RECOVERY:
            list(leader.recover(())), list(restarted.recover(()))
        else:
            if block == BACKUP:
                block, backup = [c.RestoreChunk("id", backup, last=True, unix_seconds=1.5e9)], encode_snapshot(restarted)
            do_local_work(leader, block)
            apply(block, leader), apply(block, restarted)
        if restarts:
            restarted = reload(restarted)
        assert digests_of(leader) == digests_of(restarted)


def test_example_has_snapshots_that_differ() -> None:
    assert encode_snapshot(apply(SHARED_MAP)) != encode_snapshot(reload(apply(SHARED_MAP)))


def test_digests_ignore_what_an_earlier_release_has_dropped() -> None:
    def create_log(**fields: Any) -> list[c.Command]:
        return [registration("n1", checks=[replace(check("c"), **fields)])]

    kinds = {kind for each in SCHEMA.capabilities.values() if each.disposable for kind in each.commands}
    disposable = [each for block in FIXED_BLOCKS for each in block if type(each) in kinds]
    assert disposable
    current = apply([*create_log(interval="1s", timeout="2s"), *disposable])
    assert digests_of(current) == digests_of(apply([*create_log(), *(c.Skipped() for _ in disposable)]))


def test_each_lost_row_changes_the_digest_of_its_section() -> None:
    compared = set()
    for log in (LOG, *(each.blocks for each in FEATURE_LOGS)):
        store = StateStore(SCHEMA)
        for _ in apply_blocks(store, log):
            snapshot, whole = store.capture(), digests_of(store)
            for name in whole.keys() - {"index"}:
                rows = list(snapshot.rows(name))
                for kept in (rows[:position] + rows[position + 1 :] for position in range(len(rows))):
                    corrupt = Snapshot(SCHEMA, store.index, {name: kept.copy})
                    assert finish(compute_digests(SCHEMA, corrupt, b"")).get(name) != whole[name]
                compared.add(name)
    assert {name for name, _ in SCHEMA.sections.values()} - compared == {
        *("topics", "topic_tombstones", "key_tombstones", "tree_tombstones"),
        *("agent_commands", "lock_delays", "origin", "replication_source", "restore", "scope"),
        *("history_erasures", "history_recorders", "virtual_ip_cursor", "virtual_ips"),
    }


@pytest.mark.parametrize(
    ("one", "other", "section"),
    [
        (c.KV("set", "a", b"1"), c.KV("set", "a", b"2"), "kv"),
        (c.KV("set", "a", flags=1), c.KV("set", "a", flags=2), "kv"),
        (registration("n", checks=[check("c", m.PASSING)]), registration("n", checks=[check("c", m.WARNING)]), "checks"),
        (instance("n", x="1", y="2"), instance("n", x="2", y="1"), "services"),
        (command(o.Put(b"k", b"1")), command(o.Put(b"k", b"2")), "etcd_versions"),
    ],
)
def test_other_value_changes_only_the_digest_of_its_section(one: c.Command, other: c.Command, section: str) -> None:
    assert {name for name, _ in digests_of(apply([one])).items() ^ digests_of(apply([other])).items()} == {section}


@pytest.mark.parametrize("config", [None, {"x": {2: 1, 1: 2}}], ids=["text keys", "other keys"])
def test_digests_of_large_rows_equal_those_of_release_0_4_0(config: Any) -> None:
    instances = [service(f"s{number:03}", tags=["t" * 2000]) for number in range(600)]
    instances[300] = service("s300", proxy=m.Proxy(config=config))
    log = [registration("n", service=each, checks=[check(each.id, service_id=each.id)]) for each in instances]
    digests = digests_of(apply([*log, *(c.KV("set", f"k{number}", bytes(100_000)) for number in range(7))]))
    assert [digests[name][:12] for name in ("kv", "checks", "services")] == [
        "040f6c437cad",
        "93aaee5b4649",
        "630f5435c732" if config else "dd3c15da852d",
    ]


def test_digests_depend_on_the_index_and_the_secret() -> None:
    store = apply([c.KV("set", "a")])
    assert not set(digests_of(store, b"1").values()) & set(digests_of(store, b"2").values())
    assert digests_of(store)["index"] != digests_of(apply([c.Skipped()], store))["index"]
