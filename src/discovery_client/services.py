"""Lookups of healthy instances."""

import ipaddress
import random
import re
from collections.abc import AsyncGenerator, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from .connection import Connection, log
from .runtime import Blocking, blocking, blocking_iterator
from .watches import ErrorHandler, read, watch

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
    """Instances without a critical check, ordered by node and ID. All methods raise `AgentError`."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def instances(self, name: str, *, tag: str = "", datacenter: str = "") -> list[Instance]:
        """Return the healthy instances."""
        return _parse_healthy(await read(self._connection, f"/v1/health/service/{name}", {"tag": tag, "dc": datacenter}))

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
        on_error: ErrorHandler | None = None,
        timeout: float | None = None,
    ) -> AsyncGenerator[list[Instance], None]:
        """Yield the healthy instances, now and after each change. The arguments are as in `AsyncKeys.watch`."""
        params = {"tag": tag, "dc": datacenter}
        return watch(
            self._connection, f"/v1/health/service/{name}", params, _parse_healthy, on_error, timeout, may_start_stale=True
        )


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


def _parse_healthy(items: list[Any]) -> list[Instance]:
    healthy = [item for item in items if all(check["Status"] != "critical" for check in item["Checks"] or ())]
    return sort_instances(parse_instances(healthy, log.warning))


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
