"""Addresses of the ready pods that match selectors (`provider=k8s`).

Source: Kubernetes API reference (list pods, retrieving large result sets in chunks); Consul documentation (cloud auto-join).
"""

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Mapping
from typing import Final
from urllib.parse import quote, urlencode

import msgspec

from discovery.model.go_text import parse_bool
from discovery.model.identifiers import join_host_port
from discovery.model.limits import MAX_PORT
from discovery.telemetry import fields

from .kubeconfig import ApiServer, find_api_server
from .requests import decode_json, fetch

_log = logging.getLogger(__name__)

_PORT_ANNOTATION: Final = "consul.hashicorp.com/auto-join-port"
_SELECTORS: Final = {"label_selector": "labelSelector", "field_selector": "fieldSelector"}
_PODS_PER_PAGE: Final = 100


class _Metadata(msgspec.Struct, frozen=True):
    name: str = ""
    annotations: dict[str, str] = {}
    continue_token: str = msgspec.field(default="", name="continue")


class _Port(msgspec.Struct, rename="camel"):
    name: str = ""
    container_port: int = 0
    host_port: int = 0


class _Container(msgspec.Struct):
    ports: list[_Port] = []


class _Spec(msgspec.Struct, frozen=True):
    containers: list[_Container] = []


class _Condition(msgspec.Struct):
    type: str
    status: str


class _Status(msgspec.Struct, frozen=True, rename={"pod_ip": "podIP", "host_ip": "hostIP"}):
    phase: str = ""
    conditions: list[_Condition] = []
    pod_ip: str = ""
    host_ip: str = ""

    def is_ready(self) -> bool:
        return self.phase == "Running" and all(item.status == "True" for item in self.conditions if item.type == "Ready")


class _Pod(msgspec.Struct):
    metadata: _Metadata = _Metadata()
    spec: _Spec = _Spec()
    status: _Status = _Status()


class _PodList(msgspec.Struct):
    items: list[_Pod] | None
    metadata: _Metadata = _Metadata()


async def find_addresses(parameters: Mapping[str, str], environment: Mapping[str, str]) -> list[str]:
    """Return the addresses, each with an optional port. Raises `LookupFailed`, and `OSError` for an unreadable file."""
    server = await asyncio.to_thread(find_api_server, parameters.get("kubeconfig", ""), environment)
    host_network = parse_bool(parameters.get("host_network", "false"))
    found = [
        _find_address(pod, host_network=host_network) async for pod in _list_pods(server, parameters) if pod.status.is_ready()
    ]
    return [address for address in found if address]


async def _list_pods(server: ApiServer, parameters: Mapping[str, str]) -> AsyncIterator[_Pod]:
    url = f"{server.url}/api/v1/namespaces/{quote(parameters.get('namespace', 'default'), safe='')}/pods"
    query = {"limit": str(_PODS_PER_PAGE)} | {name: parameters[key] for key, name in _SELECTORS.items() if key in parameters}
    headers = {"Accept": "application/json"} | ({"Authorization": f"Bearer {server.token}"} if server.token else {})
    while True:
        content = await fetch("GET", f"{url}?{urlencode(query)}", headers, tls=server.tls, server_name=server.tls_name)
        page = decode_json(content, _PodList, "Kubernetes")
        for pod in page.items or ():
            yield pod
        if not page.metadata.continue_token:
            return
        query["continue"] = page.metadata.continue_token


def _find_address(pod: _Pod, *, host_network: bool) -> str:
    """Return the address of a pod, or an empty string if it has none."""
    host = pod.status.host_ip if host_network else pod.status.pod_ip
    wanted = pod.metadata.annotations.get(_PORT_ANNOTATION)
    if not host or not wanted:
        return host
    if re.fullmatch(r"[0-9]{1,5}", wanted) and 0 < int(wanted) <= MAX_PORT:
        return join_host_port(host, int(wanted))
    for port in (port for container in pod.spec.containers for port in container.ports if port.name == wanted):
        if number := port.host_port if host_network else port.container_port:
            return join_host_port(host, number)
    values = fields(pod=pod.metadata.name, annotation=_PORT_ANNOTATION, value=wanted)
    _log.warning("pod skipped, set its annotation to a port number or to the name of one of its ports", extra=values)
    return ""
