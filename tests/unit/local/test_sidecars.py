"""Defaults of a sidecar and of its checks."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from discovery.model.definitions import ServiceSpec
from discovery.model.records import Connect, NodeService, ServiceAddress
from tests.unit.local.helpers import OpenLocalState, create_local_state

SIDECAR = "web-sidecar-proxy"


@pytest.fixture
async def local() -> AsyncIterator[OpenLocalState]:
    state = create_local_state()
    state.start([], [])
    yield state
    await state.close()


def define(sidecar: dict[str, Any], **fields: Any) -> ServiceSpec:
    return ServiceSpec(name="web", connect=Connect(sidecar_service=sidecar), **fields)


def get_sidecar(local: OpenLocalState) -> NodeService:
    return local.service_entries[SIDECAR].service


def list_targets(local: OpenLocalState) -> list[str]:
    return [entry.spec.tcp or entry.spec.alias_service for entry in local.check_entries.values() if entry.spec is not None]


@pytest.mark.parametrize(
    ("parent", "sidecar", "address", "target"),
    [
        ("127.0.0.7", {}, "127.0.0.7", "127.0.0.7:21000"),
        ("::1", {}, "::1", "[::1]:21000"),
        ("127.0.0.7", {"Address": "127.0.0.8"}, "127.0.0.8", "127.0.0.8:21000"),
        ("127.0.0.7", {"Proxy": {"LocalServiceAddress": "127.0.0.9"}}, "127.0.0.7", "127.0.0.7:21000"),
        ("", {"Proxy": {"LocalServiceAddress": "127.0.0.9"}}, "", "127.0.0.9:21000"),
        ("", {"Check": {}}, "", "127.0.0.1:21000"),
    ],
)
async def test_address_and_default_checks(
    local: OpenLocalState, parent: str, sidecar: dict[str, Any], address: str, target: str
) -> None:
    local.add_service(define(sidecar, address=parent, port=80))
    assert get_sidecar(local).address == address
    assert list_targets(local) == [target, "web"]


async def test_inherited_address_is_tagged_with_the_port_of_the_sidecar(local: OpenLocalState) -> None:
    local.reload_definitions([define({}, address="127.0.0.7", port=80)], [])
    assert get_sidecar(local).tagged_addresses == dict.fromkeys(("lan_ipv4", "wan_ipv4"), ServiceAddress("127.0.0.7", 21000))


async def test_sidecar_on_a_socket_inherits_no_address(local: OpenLocalState) -> None:
    local.reload_definitions([define({"socket_path": "/run/proxy"}, address="127.0.0.7", port=80)], [])
    assert get_sidecar(local).address == ""


async def test_proxy_without_a_local_port_uses_the_socket_of_its_service(local: OpenLocalState) -> None:
    local.add_service(define({"Proxy": {"LocalServiceAddress": "127.0.0.9"}}, socket_path="/run/web"))
    assert get_sidecar(local).proxy.local_service_socket_path == "/run/web"


async def test_assigned_port_is_in_the_range_and_not_that_of_the_service(local: OpenLocalState) -> None:
    local.add_service(define({"Port": 9000}, port=80))
    local.add_service(define({}, port=21000))
    assert get_sidecar(local).port == 21001
    local.add_service(define({}, port=80))
    local.add_service(define({}, port=80))
    assert get_sidecar(local).port == 21001


async def test_replacing_checks_includes_those_of_the_sidecar(local: OpenLocalState) -> None:
    local.add_service(define({}, port=80))
    local.add_service(define({"Check": {"CheckID": "own", "TTL": "1h"}}, port=80), replace_existing_checks=True)
    assert list(local.checks()) == ["own"]
