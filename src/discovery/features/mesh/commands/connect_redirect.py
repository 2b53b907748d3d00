"""`connect redirect-traffic`: the firewall rules of a transparent proxy."""

import pwd
import re
import subprocess
import sys
from collections.abc import Callable
from ipaddress import IPv4Address, IPv4Network, IPv6Network, ip_address, ip_network
from typing import Final

import msgspec

from discovery.api_client.client import Client
from discovery.api_client.replies import decode_reply
from discovery.base.identifiers import fold
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import AGENT_FLAGS, NAMESPACE, PARTITION
from discovery.cli.errors import CommandError, format_file_error
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.features.mesh.envoy.bootstrap import split_address
from discovery.features.mesh.envoy.inputs import SIDECAR
from discovery.features.mesh.envoy.transparent import DEFAULT_OUTBOUND_PORT
from discovery.features.mesh.envoy.values import ALL_ADDRESSES, LOOPBACK, get_number, get_setting, is_ip_address
from discovery.model.records import HealthCheck, NodeService, Proxy, TransparentProxy

from .connect_envoy import read_merged_proxy
from .redirect_rules import Ports, Redirection, build_script

_DNS_PORT: Final = 53
_MAX_USER: Final = 2**32 - 2


def _run(args: Arguments) -> None:
    if not args.text("proxy-uid"):
        raise CommandError("-proxy-uid is required")
    if not (args.text("proxy-id") or args.number("proxy-inbound-port")):
        raise CommandError("either -proxy-id or -proxy-inbound-port are required")
    settings = _parse_flags(args)
    if proxy_id := args.text("proxy-id"):
        client = create_client(args)
        try:
            with error_context(f"Failed to read the proxy {proxy_id}"):
                service = _read_service(client, proxy_id, args.text("node-name"))
                proxy = read_merged_proxy(client, service)
                check_ports = _read_check_ports(client, proxy, args.text("node-name")) if proxy.expose.checks else []
                settings = _add_registration(settings, service, proxy, check_ports)
        except ValueError as error:
            raise CommandError(f"Cannot redirect traffic to {proxy_id}: {error}") from None
    _apply(build_script(settings), args.text("netns"))
    print("Successfully applied traffic redirection rules")


# --- Flags ------------------------------------------------------------------------------------------------------------


def _parse_flags(args: Arguments) -> Redirection:
    def parse[T](name: str, convert: Callable[[str], T]) -> list[T]:
        """Return the values of a flag, which are none if it has a zero value."""
        value = args.values[name]
        try:
            return [convert(str(each)) for each in (value if isinstance(value, tuple) else filter(None, [value]))]
        except ValueError as error:
            raise CommandError(f"Invalid -{name}: {error}") from None

    addresses = parse("consul-dns-ip", IPv4Address)
    ports = parse("consul-dns-port", _parse_port)
    dns = next(iter(addresses), IPv4Address(LOOPBACK)), next(iter(ports), _DNS_PORT)
    return Redirection(
        inbound_port=next(iter(parse("proxy-inbound-port", _parse_port)), 0),
        outbound_port=next(iter(parse("proxy-outbound-port", _parse_port)), DEFAULT_OUTBOUND_PORT),
        users=parse("proxy-uid", _parse_user) + parse("exclude-uid", _parse_user),
        inbound_exclusions=parse("exclude-inbound-port", _parse_ports),
        outbound_exclusions=parse("exclude-outbound-port", _parse_ports),
        networks=parse("exclude-outbound-cidr", _parse_network),
        dns=dns if addresses or ports else None,
    )


def _parse_port(value: str | int) -> int:
    if not re.fullmatch("[0-9]{1,5}", str(value)) or not 0 < int(value) < 2**16:
        raise ValueError(f"{value!r} is not a port, expected a number from 1 to 65535")
    return int(value)


def _parse_ports(text: str) -> Ports:
    ports = [_parse_port(part) for part in re.split("[:-]", text, maxsplit=1)]
    if ports[0] > ports[-1]:
        raise ValueError(f"the range {text!r} is empty, expected the lower port first")
    return ports[0], ports[-1]


def _parse_user(text: str) -> int:
    if re.fullmatch("[0-9]{1,10}", text) and int(text) <= _MAX_USER:
        return int(text)
    try:
        return pwd.getpwnam(text).pw_uid
    except KeyError:
        raise ValueError(f"{text!r} is neither the ID nor the name of a user") from None


def _parse_network(text: str) -> IPv4Network | IPv6Network:
    if "%" in text:
        raise ValueError(f"{text!r} has a zone, expected only an address or a network")
    return ip_network(text, strict=False)


# --- Registration -----------------------------------------------------------------------------------------------------


def _read_service(client: Client, proxy_id: str, node: str) -> NodeService:
    """Return the registration of a sidecar. Raises `ValueError`."""
    if node:
        services = (client.get(f"/v1/catalog/node-services/{node}").json() or {}).get("Services") or ()
        found = next((service for service in services if fold(service["ID"]) == fold(proxy_id)), None)
        if found is None:
            raise ValueError(f"the node {node} has no such service, or the token may not read it")
    else:
        found = client.get(f"/v1/agent/service/{proxy_id}").json()
    if found.get("Kind") != SIDECAR:
        raise ValueError("the service is not a sidecar, use the ID of its sidecar")
    return msgspec.convert(found, NodeService)


def _read_check_ports(client: Client, proxy: Proxy, node: str) -> list[int]:
    """Return the ports at which a sidecar exposes the checks of its service."""
    response = client.get(f"/v1/health/node/{node}" if node else "/v1/agent/checks")
    checks = decode_reply(response, list[HealthCheck]) if node else decode_reply(response, dict[str, HealthCheck]).values()
    own = [check for check in checks if fold(check.service_id) == fold(proxy.destination_service_id)]
    return [check.exposed_port for check in own if check.exposed_port]


def _add_registration(settings: Redirection, service: NodeService, proxy: Proxy, check_ports: list[int]) -> Redirection:
    """Return the settings with the ports at which Envoy listens. Raises `ValueError`."""
    if proxy.mode != "transparent":
        print(f'Warning: outgoing connections fail until the Mode of {service.id} is "transparent"', file=sys.stderr)
    listeners = [*(path.listener_port for path in proxy.expose.paths or ()), *check_ports]
    for name in ("envoy_prometheus_bind_addr", "envoy_stats_bind_addr", "envoy_ready_bind_addr"):
        if (address := str(get_setting(proxy.config, name) or "")) and not address.startswith("unix://"):
            host, port = split_address(address, ALL_ADDRESSES)
            # On the other addresses, the same port may belong to the application.
            if not (is_ip_address(host) and ip_address(host).is_loopback):
                listeners.append(port)
    return settings._replace(
        inbound_port=_parse_port(get_number(proxy.config, "bind_port") or service.port),
        outbound_port=_parse_port(
            (proxy.transparent_proxy or TransparentProxy()).outbound_listener_port or DEFAULT_OUTBOUND_PORT
        ),
        inbound_exclusions=[*settings.inbound_exclusions, *((port, port) for port in map(_parse_port, listeners))],
    )


# --- Kernel -----------------------------------------------------------------------------------------------------------


def _apply(script: str, namespace: str) -> None:
    command = [*(("nsenter", f"--net={namespace}", "--") if namespace else ()), "nft", "-f", "-"]
    advice = "The rules are unchanged. The command needs Linux, nft from the nftables package, and root."
    try:
        result = subprocess.run(command, input=script, capture_output=True, text=True, check=False)
    except OSError as error:
        raise CommandError(f"Error setting up traffic redirection rules: {format_file_error('exec', error)}\n{advice}") from None
    if result.returncode:
        raise CommandError(f"Error setting up traffic redirection rules: {result.stderr.strip()}\n{advice}")


REDIRECT_TRAFFIC: Final = Action(
    "connect redirect-traffic [options]",
    "Redirects a network namespace's TCP traffic to its sidecar",
    _run,
    (
        *AGENT_FLAGS,
        NAMESPACE,
        PARTITION,
        Flag("proxy-uid", help="ID or name of the user that runs the sidecar. "
             "The application must run as a different user. Required."),
        Flag("proxy-id", help="ID of the registered sidecar to read the ports from.",
             excludes=("proxy-inbound-port", "proxy-outbound-port")),
        Flag("node-name", help="Catalog node where -proxy-id is registered. Default: look it up on the local agent.",
             needs=("proxy-id",), is_dispensable=True),
        Flag("proxy-inbound-port", FlagType.UINT, "The sidecar's inbound port."),
        Flag("proxy-outbound-port", FlagType.UINT, f"The sidecar's outbound port. Default: {DEFAULT_OUTBOUND_PORT}."),
        Flag("consul-dns-ip", help="IPv4 address to redirect all DNS queries to. Default with -consul-dns-port: 127.0.0.1."),
        Flag("consul-dns-port", FlagType.UINT, "Port to redirect all DNS queries to. Default with -consul-dns-ip: 53."),
        Flag("netns", help="Path to the network namespace, such as /run/netns/web. Default: the current namespace.",
             refuses_empty=True),
        Flag("exclude-inbound-port", FlagType.LIST, "Inbound port or `first:last` range to exclude. May be repeated."),
        Flag("exclude-outbound-port", FlagType.LIST, "Outbound port or `first:last` range to exclude. May be repeated."),
        Flag("exclude-outbound-cidr", FlagType.LIST, "Outbound address or CIDR range to exclude. May be repeated."),
        Flag("exclude-uid", FlagType.LIST, "ID or name of a user whose outbound traffic is not redirected. May be repeated."),
    ),
    "Requires root and nftables. Running it again replaces the rules. Connections that would bypass the sidecar, such as those "
    "over IPv6, are rejected. With -proxy-id, the token needs service:read on the sidecar and its service.",
    examples=("-proxy-uid=envoy -proxy-id=web-sidecar-proxy -netns=/run/netns/web", "-proxy-uid=1234 -proxy-inbound-port=20000"),
)  # fmt: skip
