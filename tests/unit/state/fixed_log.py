"""Fixed logs of commands, whose results must not change between releases."""

from collections.abc import Iterator

from msgspec.structs import replace

from discovery.features.agent_commands import schema as agent_commands
from discovery.features.etcd.schema import Etcd
from discovery.features.etcd.state import operations as o
from discovery.features.mesh import schema as mesh
from discovery.model import acl as a
from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.rpc import requests as r
from discovery.model.rpc.datacenter_replication import Origin
from discovery.state.store import StateStore
from tests.features.cases import FixedLog, collect_cases
from tests.framework.schema import SCHEMA
from tests.unit.state.store_helpers import (
    check,
    config_entry,
    coordinates,
    intention,
    kv_op,
    query,
    registration,
    serf,
    service,
    session,
    uuid,
)

TIME = "2026-01-02T03:04:05Z"
POLICY = a.AclPolicy(id=uuid(31), name="policy", rules='operator = "read"')
CA = mesh.StoredCa(cluster_id=uuid(41), provider="consul", config={"LeafCertTTL": "72h"}, private_key="key")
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
    [mesh.CaChange(CA, [mesh.CaRoot(id="root", active=True)], 0), mesh.CaSerial()],
    [Etcd(o.encode(o.Request(operation))) for operation in (o.LeaseGrant(5, 60), o.Put(b"k", b"1"), o.Put(b"k", b"2"))],
    [agent_commands.AgentCommandChange([], STORED)],
    [mesh.VaultCaChange(replace(CA, provider="vault"), [mesh.CaRoot(id="root", active=True)], 10031)],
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
_PRIMARY = service("db", meta={"exclusive": "true"})
_SPLIT = m.PreparedQuery(id=uuid(52), name="shop", service=m.QueryService(service="shop", splits=[m.QuerySplit(["blue"], 90)]))
EXCLUSIVE_LOG = FixedLog(
    "excl",
    [
        [registration("n2", service=_PRIMARY), registration("n1", service=_PRIMARY), c.UseExclusiveNames()],
        [registration("n2", check=serf(m.CRITICAL)), registration("n2", check=serf()), registration("n3", service=service("db"))],
    ],
    "6b9510950ad2a7a4d628284571ec8235fd0e0cf6e3c1d0cd2a1e778f23715f92",
    "41a9078c1c8dabb27eac119c8b4dc7829e573653da9abacb1eec8434046dc895",
)
SPLIT_LOG = FixedLog(
    "split",
    [[c.SplitQueryChange(r.PreparedQueryRequest(op="create", query=_SPLIT))]],
    "fc6a883dd071b3fe9e6e6e6d0f27cc3d467cd06da55e3d2c3b0dd6c089f6b283",
    "01aaa5c6b0d23349798e01e04baaab5dffacc580c543aba0ce6159841dfc94c3",
)
FEATURE_LOGS: list[FixedLog] = [ORIGIN_LOG, RULES_LOG, EXCLUSIVE_LOG, SPLIT_LOG, *collect_cases("FIXED_LOGS")]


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
