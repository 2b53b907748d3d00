"""Fixed logs with every type of command always give the same bytes, as blocks and as snapshots.

Change the digests only as docs/changing-formats.md says. `LOG` keeps the commands that features had before they got their own
schemas. Newer ones are in `FIXED_LOGS` of their feature (`tests/features/cases.py`).
"""

from collections.abc import Iterable, Iterator
from hashlib import sha256

import pytest
from msgspec.structs import replace

from discovery.features.agent_commands import schema as agent_commands
from discovery.features.etcd.schema import Etcd
from discovery.features.etcd.state import operations as o
from discovery.features.mesh import schema as mesh
from discovery.model import acl as a
from discovery.model import commands as c
from discovery.model import records as m
from discovery.model import requests as r
from discovery.model.authors import Author
from discovery.model.replication import Origin
from discovery.state.snapshot import read_rows
from discovery.state.store import StateStore
from tests.features.cases import FixedLog, collect_cases
from tests.support.schema import SCHEMA

from .store_helpers import check, config_entry, coordinates, intention, kv_op, query, registration, serf, service, session, uuid

BLOCKS = "0050efe2336155e37d8eb3266f7e7096f7dc92b46477ae4912c2fd90ff1e845c"
SNAPSHOT = "562cf59e2c76a4b721bb1f2015e2ec4029bb560029bbd6026374e06e3eb262e8"
SNAPSHOT_AFTER_RESTORE = "8d5736d366aaeba548903c3b1b67292ab083f20b8e78ef5a3e72a6b3a9813abb"

TIME = "2026-01-02T03:04:05Z"
POLICY = a.AclPolicy(id=uuid(31), name="policy", rules='operator = "read"')
AUTHORITY = mesh.CaAuthority(cluster_id=uuid(41), provider="consul", config={"LeafCertTTL": "72h"}, private_key="key")
STORED = agent_commands.StoredCommand(id="1", node="n1", command=agent_commands.AgentCommand(action="drain", service_id="web"))
LOG: list[list[c.Command]] = [
    [c.KV("set", key, key.encode(), flags=7) for key in ("a", "b", "d/x", "d/y", "é")],
    [c.KV("delete", "a"), c.ReapTombstones(6), c.KV("delete", "b"), c.KV("delete-tree", "d/"), c.Skipped()],
    [registration("n1", service=service("web", tags=["v1"]), checks=[serf(), check("c", m.WARNING, service_id="web")])],
    [c.RegisterMany([c.encode_registration(r.RegisterRequest(node=name, address="10.0.0.2")) for name in ("n2", "n3")], TIME)],
    [c.Deregister(r.DeregisterRequest(node="n3")), session(1, "n1"), c.KV("lock", "lock", b"1", session=uuid(1))],
    [c.Txn(r.TxnRequest(ops=[kv_op("set", "txn", b"1")]), TIME), query(51, "q"), coordinates(n1=1.5)],
    [c.AutopilotChange(m.AutopilotConfig(min_quorum=2))],
    [*(c.KV("set", f"tree/{number}") for number in range(10_000 + 1)), c.KV("delete-tree", "tree/")],
    [
        c.AclBootstrap(a.TokenRow(uuid(21), uuid(22))),
        c.AclSet(policies=[POLICY], roles=[a.AclRole(id=uuid(32), name="role")], tokens=[a.TokenRow(uuid(23), uuid(24))]),
        c.AclSet(auth_methods=[a.AuthMethod(name="jwt", type="jwt")]),
        c.AclSet(binding_rules=[a.BindingRule(id=uuid(33), auth_method="jwt")]),
        c.AclDelete(tokens=[uuid(23)]),
    ],
    [config_entry("service-defaults", "web", Protocol="http"), intention(61, "a", "db"), mesh.ReplicationStart("dc2")],
    [config_entry("service-intentions", "web", Sources=[{"Name": "a", "Action": "deny"}])],
    [mesh.CaChange(AUTHORITY, [mesh.CaRoot(id="root", active=True)], 0), mesh.CaSerial()],
    [Etcd(o.encode(o.Request(operation))) for operation in (o.LeaseGrant(5, 60), o.Put(b"k", b"1"), o.Put(b"k", b"2"))],
    [agent_commands.AgentCommandChange([], STORED)],
    [mesh.VaultCaChange(replace(AUTHORITY, provider="vault"), [mesh.CaRoot(id="root", active=True)], 10031)],
]
ORIGIN_LOG = FixedLog(
    "origin",
    [[c.OriginChange(Origin(marks=["acl-1", "raft-2"]))]],
    "b6a7517722b9fae3e22b5972c4b91fb9be5db870419eb25a858a1229d603da0c",
    "6914905282814a9b407870234441123b2c34929b7eaea4f9ed83009b66fac516",
)
RULES_LOG = FixedLog(
    "rules",
    [[c.UseNewRules(), replace(registration("n1", service=service("web")), is_admitted=True)]],
    "059565227fa44d6d7c1a39cbd5131c3b421cc52cc3023576926548110f7baa83",
    "30de4079d13d07e4d49dcffcd98d2ceb23c2ab344f72c735b07d71cf5805b975",
)
FEATURE_LOGS: list[FixedLog] = [ORIGIN_LOG, RULES_LOG, *collect_cases("FIXED_LOGS")]


def digest(parts: Iterable[bytes]) -> str:
    return sha256(b"".join(sha256(part).digest() for part in parts)).hexdigest()


def apply_blocks(store: StateStore, blocks: list[list[c.Command]]) -> Iterator[None]:
    """Apply the blocks, and yield after each."""
    for block in blocks:
        results = store.apply(SCHEMA.decode_block(c.encode_block(block)))
        assert not [result for result in results if isinstance(result, Exception)]
        yield


def take_last_snapshot() -> tuple[StateStore, list[bytes]]:
    store = StateStore(SCHEMA)
    list(apply_blocks(store, LOG))
    return store, list(store.capture().chunks())


def take_snapshots(log: FixedLog) -> list[bytes]:
    store = StateStore(SCHEMA)
    return [b"".join(store.capture().chunks()) for _ in apply_blocks(store, log.blocks)]


def test_fixed_log_gives_the_recorded_blocks_and_snapshots() -> None:
    store, snapshot = take_last_snapshot()
    restore: list[c.Command] = [c.RestoreChunk("id", b"".join(snapshot), last=True)]
    assert store.apply(restore) == [None]

    found = digest(map(c.encode_block, [*LOG, restore])), digest(snapshot), digest(store.capture().chunks())
    assert found == (BLOCKS, SNAPSHOT, SNAPSHOT_AFTER_RESTORE)


def test_authors_do_not_change_the_state() -> None:
    store, author = StateStore(SCHEMA), Author("accessor", "description", "agent")
    blocks = [[replace(each, author=author) if hasattr(each, "author") else each for each in block] for block in LOG]
    for _ in apply_blocks(store, blocks):
        pass
    assert digest(store.capture().chunks()) == SNAPSHOT


@pytest.mark.parametrize("log", FEATURE_LOGS, ids=lambda log: log.name)
def test_fixed_log_of_a_feature_gives_the_recorded_blocks_and_snapshots(log: FixedLog) -> None:
    assert (digest(map(c.encode_block, log.blocks)), digest(take_snapshots(log))) == (log.blocks_digest, log.snapshots_digest)


def test_fixed_logs_have_every_command_and_section() -> None:
    blocks = [*LOG, *(block for log in FEATURE_LOGS for block in log.blocks)]
    assert {type(command) for block in blocks for command in block} | {c.RestoreChunk} == set(SCHEMA.commands.values())
    snapshots = [take_last_snapshot()[1], *([snapshot] for log in FEATURE_LOGS for snapshot in take_snapshots(log))]
    written = {name for snapshot in snapshots for name, _ in read_rows(SCHEMA, snapshot)}
    assert {name for name, _ in SCHEMA.sections.values()} - written == {"restore", "scope"}
