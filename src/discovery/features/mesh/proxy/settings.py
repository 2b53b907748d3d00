"""Settings of a proxy, from its registration or from flags. All functions raise `ValueError` for invalid settings."""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from discovery.base.identifiers import get_host, join_host_port
from discovery.syntax.field_names import get_key

LOOPBACK: Final = "127.0.0.1"
ANY_HOST: Final = "0.0.0.0"
_CONNECT_SECONDS: Final = 10.0
_LOCAL_CONNECT_SECONDS: Final = 1.0
_HANDSHAKE_SECONDS: Final = 10.0


class Address(NamedTuple):
    """Either `host` and `port`, or the `path` of a socket file. `mode` has the permissions of a new socket file."""

    host: str = ""
    port: int = 0
    path: str = ""
    mode: int | None = None

    def __str__(self) -> str:
        return self.path or join_host_port(self.host, self.port)


class Inbound(NamedTuple):
    """Listener for other proxies, and the local service that receives their connections."""

    bind: Address
    service: Address
    connect_seconds: float = _LOCAL_CONNECT_SECONDS
    handshake_seconds: float = _HANDSHAKE_SECONDS


class Upstream(NamedTuple):
    """Listener for the local service, and the service or prepared query that receives its connections."""

    bind: Address
    name: str
    is_query: bool = False
    datacenter: str = ""
    connect_seconds: float = _CONNECT_SECONDS


class Settings(NamedTuple):
    service: str
    inbound: Inbound | None
    upstreams: tuple[Upstream, ...]
    proxy: dict[str, Any] | None = None
    """The field `Proxy` of the registration."""


def parse_address(text: str, default_host: str) -> Address:
    """Parse `host:port`, `:port` or `port`."""
    return Address(get_host(text) or default_host, _parse_port(text.split(":")[-1]))


def _parse_port(value: object) -> int:
    text = str(value).removesuffix(".0")
    if not text.isdecimal() or not 0 < int(text) < 2**16:
        raise ValueError(f'invalid port "{value}": expected a number from 1 to 65535')
    return int(text)


def parse_upstream(text: str) -> Upstream:
    """Parse `name:address`. The name may end in `.service`, or in `.query` for a prepared query."""
    name, separator, address = text.partition(":")
    if not name or not separator:
        raise ValueError(f'Upstream value should be name:addr in "{text}"')
    is_query = name.endswith(".query")
    return Upstream(parse_address(address, LOOPBACK), name.removesuffix(".query" if is_query else ".service"), is_query)


def parse_registration(service: Mapping[str, Any]) -> Settings:
    """Return the settings in a response of `agent/service/:id`."""
    if service.get("Kind") != "connect-proxy":
        raise ValueError(f'service "{service["ID"]}" is not a connect-proxy. To run its sidecar, use -sidecar-for')
    proxy = service["Proxy"]
    upstreams = [each for each in proxy.get("Upstreams") or () if each.get("LocalBindPort") or each.get("LocalBindSocketPath")]
    return Settings(proxy["DestinationServiceName"], _read_inbound(service), tuple(map(_read_upstream, upstreams)), proxy)


def _read_inbound(service: Mapping[str, Any]) -> Inbound:
    proxy = service["Proxy"]
    config = proxy.get("Config") or {}
    if service.get("SocketPath"):
        bind = Address(path=service["SocketPath"])
    else:
        host = get_key(config, "bind_address") or service.get("Address") or ANY_HOST
        bind = Address(str(host), _parse_port(get_key(config, "bind_port") or service.get("Port")))
    if address := get_key(config, "local_service_address"):
        local = parse_address(str(address), LOOPBACK)
    else:
        host = proxy.get("LocalServiceAddress") or LOOPBACK
        local = Address(host, proxy.get("LocalServicePort", 0), proxy.get("LocalServiceSocketPath", ""))
    return Inbound(
        bind,
        local,
        _read_seconds(config, "local_connect_timeout_ms") or _LOCAL_CONNECT_SECONDS,
        _read_seconds(config, "handshake_timeout_ms") or _HANDSHAKE_SECONDS,
    )


def _read_upstream(upstream: Mapping[str, Any]) -> Upstream:
    name = upstream["DestinationName"]
    if upstream.get("DestinationPeer"):
        raise ValueError(f'upstream "{name}" has a destination_peer, which this proxy cannot call. Use Envoy')
    if upstream.get("LocalBindSocketPath"):
        mode = upstream.get("LocalBindSocketMode")
        bind = Address(path=upstream["LocalBindSocketPath"], mode=int(mode, 8) if mode else None)
    else:
        bind = Address(upstream.get("LocalBindAddress") or LOOPBACK, _parse_port(upstream["LocalBindPort"]))
    timeout = _read_seconds(upstream.get("Config") or {}, "connect_timeout_ms") or _CONNECT_SECONDS
    return Upstream(bind, name, upstream.get("DestinationType") == "prepared_query", upstream.get("Datacenter", ""), timeout)


def _read_seconds(config: Mapping[str, Any], key: str) -> float:
    """Return a setting in milliseconds as seconds, or 0 if it is missing."""
    text = str(get_key(config, key) or 0)
    if not text.replace(".", "", 1).isdecimal():
        raise ValueError(f'invalid {key} "{text}": expected a number of milliseconds')
    return float(text) / 1000
