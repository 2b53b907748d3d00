"""Definitions with mistakes: the API rejects them, but those in files and in the data directory stay."""

import logging
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.local.definitions import create_node_service
from discovery.local.persist import RegistrationStore, SavedService
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import AGENT_META_KEY, Connect, NodeService, Proxy, ServiceAddress, Upstream
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.syntax.duration import Duration
from tests.framework.server_rig import start_cluster
from tests.unit.local.helpers import create_local_state


def define_proxy(destination: str = "web", **fields: Any) -> ServiceSpec:
    upstream = replace(Upstream(destination_name="db", local_bind_port=1), **fields)
    proxy = Proxy(destination_service_name=destination, upstreams=[upstream])
    return ServiceSpec(name="s", kind="connect-proxy", port=1, proxy=proxy)


def define_tagged(tag: str, address: str) -> ServiceSpec:
    return ServiceSpec(name="s", tagged_addresses={tag: ServiceAddress(address, 1)})


CHECK = CheckSpec(name="c", ttl=Duration.from_seconds(600), failures_before_warning=3, failures_before_critical=2)
IN_MESH = [
    (ServiceSpec(name="s", connect=Connect(native=True)), "needs a Port"),
    (define_proxy("*"), "DestinationServiceName"),
    (define_proxy(destination_name="*"), "DestinationName"),
    (define_proxy(datacenter="dc2", destination_peer="east"), "more than one"),
    (define_proxy(datacenter="dc2", destination_partition="other"), "more than one"),
]
PROBLEMS = [
    *IN_MESH,
    (define_tagged("lan_ipv4", "2001:db8::1"), "expected an IPv4"),
    (define_tagged("wan_ipv4", "example.com"), "expected an IPv4"),
    (define_tagged("lan_ipv6", "::ffff:192.0.2.1"), "expected an IPv6"),
    (define_tagged("wan_ipv6", "192.0.2.1"), "expected an IPv6"),
    (ServiceSpec(name="s", check=CHECK), "FailuresBeforeWarning"),
    (ServiceSpec(name="s", connect=Connect(sidecar_service={"TaggedAddresses": {"lan_ipv4": {}}})), "expected an IPv4"),
]


@pytest.mark.parametrize(("spec", "problem"), PROBLEMS)
async def test_api_refuses_what_a_file_may_have(spec: ServiceSpec, problem: str, caplog: pytest.LogCaptureFixture) -> None:
    local = create_local_state()
    local.start([], [])
    with pytest.raises(InvalidRequest, match=problem):
        local.add_service(spec)
    assert not local.services()
    with caplog.at_level(logging.WARNING):
        local.reload_definitions([spec], [])
    assert "s" in local.services()
    assert "has a mistake" in caplog.text
    await local.close()


async def test_api_refuses_thresholds_of_a_separate_check() -> None:
    local = create_local_state()
    local.start([], [CHECK])
    with pytest.raises(InvalidRequest, match="FailuresBeforeWarning"):
        local.add_check(CHECK)
    await local.close()


async def test_similar_definitions_are_accepted() -> None:
    local = create_local_state()
    local.start([], [])
    local.add_service(ServiceSpec(name="s", address="::ffff:192.0.2.1"))
    local.add_service(ServiceSpec(name="s", socket_path="/run/s", connect=Connect(native=True)))
    local.add_service(define_tagged("wan", "example.com"))
    local.add_service(define_proxy(datacenter="dc2", destination_partition="default"))
    local.add_service(define_proxy(destination_name="*", centrally_configured=True))
    await local.close()


@pytest.mark.parametrize("spec", [spec for spec, _ in PROBLEMS])
async def test_stored_service_is_restored(tmp_path: Path, spec: ServiceSpec) -> None:
    store = RegistrationStore(tmp_path)
    store.services.save("s", SavedService(service=create_node_service(spec)))
    await store.pending.flush()
    local = create_local_state(data_dir=tmp_path)
    local.start([], [])
    assert "s" in local.services()
    await local.close()


async def test_catalog_refuses_errors_in_the_mesh_unless_they_are_synced_or_stored(tmp_path: Path) -> None:
    cases = [(create_node_service(spec), problem) for spec, problem in IN_MESH]
    incomplete = NodeService(id="s", service="s", kind="connect-proxy", port=1)
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.wait_for_reconciliation()
        for number, (service, problem) in enumerate([*cases, (incomplete, "must be non-empty")]):
            node = f"n{number}"
            await leader.register(node)
            request = r.RegisterRequest(node=node, skip_node_update=True, service=service)
            txn = r.TxnRequest(ops=[r.TxnOp(service=r.TxnServiceOp("set", node, service))])
            with pytest.raises(InvalidRequest, match=problem):
                await leader.call(methods.CATALOG_REGISTER, request)
            bulk = await leader.call(methods.CATALOG_REGISTER_MANY, r.RegisterManyRequest(registrations=[request]))
            assert problem in str(bulk.errors)
            assert problem in str((await leader.call(methods.TXN_APPLY, txn)).errors)
            assert leader.server.store.catalog.find_service(node, "s") is None
            if service is not incomplete:
                synced = r.RegisterRequest(node=node, skip_node_update=True, service=service, node_meta={AGENT_META_KEY: ""})
                await leader.call(methods.CATALOG_REGISTER, synced)
                await leader.call(methods.CATALOG_REGISTER, request)
                assert not (await leader.call(methods.TXN_APPLY, txn)).errors
