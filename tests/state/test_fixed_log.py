"""A fixed log with every type of command always gives the same bytes, as blocks and as snapshots.

The digests are from before features had their own schemas. Change them only as docs/changing-formats.md says.
"""

from collections.abc import Iterable
from hashlib import sha256

from msgspec.structs import replace

from discovery.features.agent_commands import schema as agent_commands
from discovery.features.etcd.schema import Etcd
from discovery.features.etcd.state import operations as o
from discovery.features.mesh import schema as mesh
from discovery.features.ranges import schema as ranges
from discovery.features.ranges.schema.backups import RemoveRetired, Retire
from discovery.features.ranges.schema.spans import Ownership, span_of
from discovery.model import acl as a
from discovery.model import commands as c
from discovery.model import records as m
from discovery.model import requests as r
from discovery.state.snapshot import read_rows
from discovery.state.store import StateStore
from tests.schema import SCHEMA

from .store_helpers import check, config_entry, coordinates, intention, kv_op, query, registration, serf, service, session, uuid

BLOCKS = "087d6bda383b70e39d687ecd427e1a83799c0e63b901eb513b37163dc4531ffb"
SNAPSHOT = "d2ff039dab189ee2c739cdf0466c5ee685b046a5f7c17bef66162ea2a74e53ec"
SNAPSHOT_AFTER_RESTORE = "b1ba3eaa4e652936e7428192e74eea99f11103ab728ee550ae327e12a6a6d767"
RANGE_BLOCKS = "10e9f66f73603fd5ad146b3b781865c481075cf609a36d5c4b2399be902cdb90"
RANGE_SNAPSHOTS = "41c155d09780767f937442892234a940b6304ec078b8b31a6dcf7dd5476a3964"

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

RANGE_SECTIONS = {name for name, _ in ranges.SECTIONS.values()}
OUT = ranges.Move(id=2, source=0, target=1, prefix="v/", span=span_of("v/"))
BACK = replace(OUT, id=4, source=1, target=0)
RANGE = ranges.Range(id=1, prefix="v/", replicas=(ranges.RangeReplica(id=3, server=uuid(71)),))
CHUNK = ranges.Chunk(
    start=ranges.Cursor(),
    end=ranges.Cursor(None, 1),
    rows=[m.DirEntry(1, "v/a", 7, b"1", uuid(1), 3, 4)],
    is_last=True,
    sessions=[m.Session(id=uuid(1))],
    delays=[ranges.LockDelay("v/b", 5)],
)
RANGE_LOG: list[list[c.Command]] = [
    [ranges.SetTable(ranges.RangeTable(prefixes=(ranges.RangedPrefix(prefix="v/"),), ranges=(RANGE,), moves=(OUT,)))],
    [ranges.Begin(OUT, 1), ranges.Abort(2, 1), ranges.Begin(OUT, 2), ranges.WithSessions([], c.KV("set", "v/a", b"1"))],
    [ranges.Freeze(2, 2), ranges.Release(2, 2), ranges.Publish(2), ranges.RaiseIndex(100), ranges.SetMaxSize(1000)],
    [ranges.DeletePart("", Ownership(True, (OUT.span,))), ranges.EndSession(uuid(1)), ranges.Drop(3)],
    [ranges.Load(BACK, 1, CHUNK)],
    [ranges.Own(4, 1, 200)],
    [RemoveRetired(300), Retire("v/")],
    [ranges.Reconcile("v/", ranges.MoveStatus(), Ownership(False, (OUT.span,)), ranges.MoveStatus(move_id=5))],
]
"""Commands of ranges. They have a log of their own, so that the digests above show that a state without ranges is unchanged."""


def digest(parts: Iterable[bytes]) -> str:
    return sha256(b"".join(sha256(part).digest() for part in parts)).hexdigest()


def test_fixed_log_gives_the_recorded_blocks_and_snapshots() -> None:
    store = StateStore(SCHEMA)
    for block in LOG:
        results = store.apply(SCHEMA.decode_block(c.encode_block(block)))
        assert not [result for result in results if isinstance(result, Exception)]
    snapshot = list(store.capture().chunks())
    restore: list[c.Command] = [c.RestoreChunk("id", b"".join(snapshot), last=True)]
    assert store.apply(restore) == [None]

    found = digest(map(c.encode_block, [*LOG, restore])), digest(snapshot), digest(store.capture().chunks())
    assert found == (BLOCKS, SNAPSHOT, SNAPSHOT_AFTER_RESTORE)
    used = {type(command) for block in [*LOG, restore, *RANGE_LOG] for command in block}
    assert used == set(SCHEMA.commands.values())
    written = {name for name, _ in read_rows(SCHEMA, snapshot)}
    assert {name for name, _ in SCHEMA.sections.values()} - written == {"restore", "scope", *RANGE_SECTIONS}


def test_fixed_log_of_ranges_gives_the_recorded_blocks_and_snapshots() -> None:
    store, snapshots = StateStore(SCHEMA), []
    for block in RANGE_LOG:
        results = store.apply(SCHEMA.decode_block(c.encode_block(block)))
        assert not [result for result in results if isinstance(result, Exception)]
        snapshots.append(b"".join(store.capture().chunks()))

    assert (digest(map(c.encode_block, RANGE_LOG)), digest(snapshots)) == (RANGE_BLOCKS, RANGE_SNAPSHOTS)
    assert {name for snapshot in snapshots for name, _ in read_rows(SCHEMA, [snapshot])} >= RANGE_SECTIONS
