"""Leader of a secondary datacenter. The primary one is a real server too, and only the link between them is simulated."""

import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from discovery.acl.settings import AccessOptions
from discovery.base.errors import NoPathToDatacenter, RemoteError, RequestFailed
from discovery.features.mesh import INTERMEDIATE_OVERDUE, ROOT_EXPIRY, SIGNER_EXPIRY
from discovery.features.mesh.schema import CONFIG_ENTRY_APPLY, CONFIG_ENTRY_VALIDATE
from discovery.model.rpc.requests import ConfigEntryRequest
from discovery.server.execution.datacenters import Datacenters
from discovery.tasks.runtime import Runtime, use_runtime
from tests.features.mesh.ca.openssl import verify
from tests.framework.samples.archives import MemorySink
from tests.framework.server_rig import Node, start_cluster
from tests.framework.waiting import wait_until

from .ca_calls import active, configure, read_roots, sign
from .primaries import Link

DAY = 86400


@pytest.fixture
async def link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Link]:
    monkeypatch.setattr("discovery.features.mesh.leader.primary._WAIT_NS", 10**8)
    async with (
        start_cluster(tmp_path / "a", 1, connect_ca={}) as first,
        start_cluster(tmp_path / "b", connect_ca={}, access=AccessOptions(primary_datacenter="main")) as second,
    ):
        link = Link(first.nodes[0], second.add_node(expect=1))
        monkeypatch.setattr(Datacenters, "call", link.call)
        await link.secondary.start()
        await second.leader()
        yield link


async def write(node: Node, kind: str, op: str = "upsert", **fields: Any) -> None:
    entry = {"Kind": kind, "Name": "db", **fields}
    await node.call(CONFIG_ENTRY_APPLY, ConfigEntryRequest(op=op, kind=kind, name="db", entry=entry))


def read(node: Node, kind: str) -> dict[str, Any]:
    return dict(node.server.store.config_entries.get(kind, "db").value or {})


async def test_pitfall_silent_expiry_of_the_intermediate(link: Link, tmp_path: Path) -> None:
    link.error, metrics = None, link.secondary.metrics
    before = active(await read_roots(link.secondary))
    assert metrics.gauge(ROOT_EXPIRY).value > metrics.gauge(SIGNER_EXPIRY).value > metrics.gauge(INTERMEDIATE_OVERDUE).value == 0
    link.error, days = NoPathToDatacenter(), 183
    later = {"time": lambda: time.time() + days * DAY, "time_ns": lambda: time.time_ns() + days * DAY * 10**9}
    with use_runtime(Runtime(clock=(clock := SimpleNamespace(**vars(time) | later)))):
        assert metrics.gauge(INTERMEDIATE_OVERDUE).value > 0
        link.error = None
        await wait_until(lambda: metrics.gauge(INTERMEDIATE_OVERDUE).value == 0, "the renewal after half of the lifetime")
        assert active(await read_roots(link.secondary)).signing_key_id != before.signing_key_id

        link.error, days = NoPathToDatacenter(), 600
        with pytest.raises(RequestFailed, match="the CA certificate expired"):
            await sign(link.secondary)
        link.error = None
        await wait_until(lambda: metrics.gauge(SIGNER_EXPIRY).value > 0, "the renewal after the expiry")
        assert "chain.pem: OK" in verify(tmp_path, before.root_cert, (await sign(link.secondary)).cert_pem, clock.time_ns())


async def test_secondary_that_was_off_until_its_intermediate_expired_gets_a_new_one(link: Link, tmp_path: Path) -> None:
    link.error = None
    before = active(await read_roots(link.secondary))
    await link.secondary.stop()
    later = {"time": lambda: time.time() + 400 * DAY, "time_ns": lambda: time.time_ns() + 400 * DAY * 10**9}
    with use_runtime(Runtime(clock=(clock := SimpleNamespace(**vars(time) | later)))):
        await link.secondary.start()
        await wait_until(lambda: link.secondary.metrics.gauge(SIGNER_EXPIRY).value > 300 * DAY, "the renewal after the start")
        assert "chain.pem: OK" in verify(tmp_path, before.root_cert, (await sign(link.secondary)).cert_pem, clock.time_ns())


async def test_secondary_that_becomes_primary_can_create_a_root(link: Link, tmp_path: Path) -> None:
    link.error, node = None, link.secondary
    before = await read_roots(node)
    del node.cluster.options["access"]
    await configure(await node.restart())
    after = await read_roots(node)
    assert (after.trust_domain, len(after.roots or ())) == (before.trust_domain, 2)
    assert "chain.pem: OK" in verify(tmp_path, active(after).root_cert, (await sign(node)).cert_pem, time.time_ns())


async def test_write_does_not_stay_local_if_the_primary_cannot_be_read(link: Link) -> None:
    with pytest.raises(RequestFailed, match="has not started: No path"):
        await write(link.secondary, "service-defaults")
    link.error = RemoteError("rpc: can't find method Internal.MeshConfiguration")
    with pytest.raises(RequestFailed, match=r"has not started: .*can't find method"):
        await write(link.secondary, "service-defaults")
    assert not read(link.secondary, "service-defaults")


async def test_validation_uses_the_entries_of_the_primary_and_changes_nothing(link: Link) -> None:
    link.error, store = None, link.primary.server.store
    request = ConfigEntryRequest(op="upsert", kind="service-splitter", name="db", entry={"Splits": [{"Weight": 100}]})
    with pytest.raises(RequestFailed, match="does not permit advanced routing"):
        await link.secondary.call(CONFIG_ENTRY_VALIDATE, request)
    await write(link.primary, "service-defaults", Protocol="http")
    before = store.config_entries.list_kind("")
    assert (await link.secondary.call(CONFIG_ENTRY_VALIDATE, request)).name == "db"
    await link.secondary.call(CONFIG_ENTRY_VALIDATE, ConfigEntryRequest(op="delete", kind="service-defaults", name="db"))
    after = store.config_entries.list_kind("")
    assert (after.index, after.value) == (before.index, before.value)


async def test_dependent_changes_arrive_after_an_outage_and_a_restore(link: Link) -> None:
    await write(link.primary, "service-defaults", Protocol="http")
    permissions = [{"Action": "deny", "HTTP": {"PathPrefix": "/"}}]
    await write(link.primary, "service-intentions", Sources=[{"Name": "web", "Permissions": permissions}])
    link.error = None
    await wait_until(lambda: read(link.secondary, "service-intentions"), "the first copy")
    link.error = NoPathToDatacenter()
    await write(link.primary, "service-intentions", Sources=[{"Name": "web", "Action": "deny"}])
    await write(link.primary, "service-defaults", Protocol="tcp")

    async def save() -> AsyncIterator[bytes]:
        await link.secondary.server.context.save_backup(sink := MemorySink())
        yield sink.data

    await link.secondary.server.restore_snapshot(save(), datacenter="", token="")
    link.error = None
    await wait_until(lambda: read(link.secondary, "service-defaults")["Protocol"] == "tcp", "the new protocol")
