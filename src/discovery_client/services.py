"""Lookups of healthy instances."""

import ipaddress
import random
import re
from collections.abc import AsyncGenerator, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from .connection import Connection, Response, log
from .runtime import Blocking, blocking, blocking_iterator
from .watches import ErrorHandler, get_items, read, watch

_HOST_NAME: Final = re.compile(r"([\w-]{1,63}\.)*(?!\d+\.?$)[\w-]{1,63}\.?", re.ASCII)
_INTERFACE: Final = re.compile(r"[\w.-]*", re.ASCII)
_MAX_HOST_LENGTH: Final = 254
_MAX_PORT: Final = 65535


class NoInstance(LookupError):
    """Service for which no healthy instance is known."""


class Address(NamedTuple):
    """Host and port, as sockets take them. As text, it is `HOST:PORT`, with brackets around an IPv6 address."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True)
class Instance:
    """Healthy instance of a service. `weight` is the one for its current status. `port` is 0 if it has none."""

    id: str
    node: str
    address: str
    port: int
    weight: int
    tags: tuple[str, ...]
    meta: Mapping[str, str]


class AsyncServices:
    """Instances without a critical check, ordered by node and ID. All methods raise `AgentError`.

    As in DNS, instances with a critical check count as healthy while a service is below its `panic_threshold`. Of a
    service with an exclusive name, only the holder is returned.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def instances(self, name: str, *, tag: str = "", datacenter: str = "") -> list[Instance]:
        """Return the healthy instances."""
        return _parse_healthy(await read(self._connection, f"/v1/health/service/{name}", {"dc": datacenter}), tag)

    async def address(self, name: str, *, tag: str = "", datacenter: str = "") -> Address:
        """Return the address of a healthy instance, chosen at random by weight. Raises `NoInstance`."""
        instances = await self.instances(name, tag=tag, datacenter=datacenter)
        if not instances:
            raise NoInstance(describe_missing(f"{name} with the tag {tag}" if tag else name))
        weights = [instance.weight for instance in instances]
        [chosen] = random.choices(instances, weights if any(weights) else None)
        return Address(chosen.address, chosen.port)

    def watch(
        self,
        name: str,
        *,
        tag: str = "",
        datacenter: str = "",
        prefer_zone: bool = False,
        on_error: ErrorHandler | None = None,
        timeout: float | None = None,
    ) -> AsyncGenerator[list[Instance]]:
        """Yield the healthy instances, now and after each change. `on_error` and `timeout` are as in `AsyncKeys.watch`.

        With `prefer_zone`, the agent prefers its zone if the service has opted in, as its DNS does.
        """
        # The side that selects the instances needs the whole service to decide on panic.
        params = {"dc": datacenter} | ({"tag": tag, "prefer-zone": "true"} if prefer_zone else {})
        parse = partial(_parse_healthy, tag=tag)
        path = f"/v1/health/service/{name}"
        return watch(self._connection, path, params, parse, on_error, timeout, may_start_stale=True, extract=_accept_panic)


class Services(Blocking[AsyncServices]):
    """Synchronous form of `AsyncServices`."""

    instances = blocking(AsyncServices.instances)
    address = blocking(AsyncServices.address)
    watch = blocking_iterator(AsyncServices.watch)


def describe_missing(name: str, *, is_query: bool = False) -> str:
    """Return the message for a service or a prepared query without healthy instances."""
    subject = "the prepared query exists, that its service" if is_query else "the service"
    return (
        f"{name} has no healthy instance: check that {subject} is registered, that its checks pass, "
        "and that the token may read the service and its nodes"
    )


def _is_host(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return len(text) <= _MAX_HOST_LENGTH and bool(_HOST_NAME.fullmatch(text))
    # Python accepts almost any text as the zone of an IPv6 address.
    return bool(_INTERFACE.fullmatch(text.partition("%")[2]))


def _accept_panic(path: str, response: Response) -> list[Any]:
    """Return the items of a response, without their critical checks if the agent has already selected them in panic."""
    items = get_items(path, response)
    if "x-discovery-panic" not in response.headers:
        return items
    return [item | {"Checks": [each for each in item["Checks"] or () if each["Status"] != "critical"]} for item in items]


def _parse_healthy(items: list[Any], tag: str) -> list[Instance]:
    """Select the instances as the agent's DNS does. Below the panic threshold, only those in maintenance are left out."""
    healthy = [
        item for item in items if all(check["Status"] not in ("critical", "maintenance") for check in item["Checks"] or ())
    ]
    if any(item.get("Exclusive") for item in items):
        healthy = [item for item in healthy if item.get("Exclusive") == "holder"][:1]
    elif len(healthy) < len(items) and (threshold := max(map(_parse_threshold, items))):
        accepted = set(map(id, healthy))
        eligible = [item for item in items if id(item) in accepted or not any(map(_shows_maintenance, item["Checks"]))]
        healthy = eligible if eligible and len(healthy) / len(eligible) < threshold else healthy
    tagged = [item for item in healthy if not tag or tag.lower() in map(str.lower, item["Service"].get("Tags") or ())]
    return sort_instances(parse_instances(tagged, log.warning))


def _parse_threshold(item: Any) -> float:
    try:
        threshold = float((item["Service"].get("Meta") or {}).get("panic_threshold", 0))
    except ValueError:
        return 0.0
    return threshold if 0 <= threshold <= 1 else 0.0


def _shows_maintenance(check: Any) -> bool:
    return bool(check["Status"] == "maintenance" or check["CheckID"].startswith(("_node_maintenance", "_service_maintenance:")))


def sort_instances(instances: list[Instance]) -> list[Instance]:
    """Return the instances ordered by node and ID."""
    return sorted(instances, key=lambda instance: (instance.node, instance.id))


def parse_instances(items: list[Any], warn: Callable[..., None]) -> list[Instance]:
    """Convert the entries of a response, in their order. `warn` logs each one that is left out for its address."""
    instances = []
    for item in items:
        node = item["Node"]
        service = item["Service"]
        statuses = {check["Status"] for check in item["Checks"] or ()}
        address = service.get("Address") or node["Address"]
        port = service.get("Port") or 0
        # The catalog accepts any text. In a URL, `host/path?` or `user@host` would change the request of the caller.
        if not _is_host(address) or not 0 <= port <= _MAX_PORT:
            text = "instance %.300r is left out: expected a host name or an IP address and a port, but it has %.300r and %d"
            warn(text, service["ID"], address, port)
        else:
            instances.append(
                Instance(
                    id=service["ID"],
                    node=node["Node"],
                    address=address,
                    port=port,
                    weight=(service.get("Weights") or {}).get("Warning" if "warning" in statuses else "Passing", 1),
                    tags=tuple(service.get("Tags") or ()),
                    meta=service.get("Meta") or {},
                )
            )
    return instances
