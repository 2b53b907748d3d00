"""Value of the template function `GetRouteIP`: the address from which this machine reaches its servers.

The first rule that applies decides:

1. The address of the previous run remains while the machine has it, so that new files or routes never move a working node.
2. The machine's only private address is used. A bridge or a tunnel's single address doesn't count, because Docker or a VPN may be
   up before the real interface.
3. The routing table has a source address for each server. A public one is no answer for a private server: it means that only the
   default route matches so far.
4. If the join addresses name no other machine, the only private address outside Docker's bridges is used.

No packet is sent to a server. Name lookups block, so the agent chooses before its event loop starts. A reload keeps the result.
"""

import logging
import socket
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from discovery.base.identifiers import split_host_port
from discovery.config.address_templates.interfaces import InterfaceAddress, IpAddress, list_interfaces
from discovery.config.addresses import is_ip, is_unspecified
from discovery.config.cloud_join import is_cloud_join
from discovery.config.load import LoadedConfig, Sources, load
from discovery.config.options import Options, Ports
from discovery.config.sources.tree import ConfigError
from discovery.gossip.snapshot import Snapshot
from discovery.model.feature import Feature
from discovery.storage.files import atomic_write, read_surviving_text
from discovery.tasks.resolver import get_family
from discovery.telemetry import fields

from .gossip.pools import LAN_SNAPSHOT

_log = logging.getLogger(__name__)

REMEDY: Final = "Set bind_addr to the address at which other agents reach this machine, and restart the agent"
_ADDRESS_FILE: Final = "advertise-address"
"""File in the data directory with the address of the previous run. It does not depend on the node's name."""
_RETRY_SECONDS: Final = 1.0
_ATTEMPTS_PER_LOG_LINE: Final = 30
_MAX_AMBIGUOUS_ATTEMPTS: Final = 10
"""Number of ambiguous results after which the agent stops. During a boot, the routes to the servers may appear one by one."""
_MAX_ATTEMPTS_FOR_PREVIOUS: Final = 30
"""Number of attempts in which a missing interface may return. After a move, the first rule keeps the new address."""
_PREFER_STABLE_SOURCE: Final = (socket.IPPROTO_IPV6, 72, 2)
"""Linux's `IPV6_ADDR_PREFERENCES` with `IPV6_PREFER_SRC_PUBLIC` (RFC 5014). A temporary address expires within days."""


class NoRouteError(ConfigError):
    """Missing route or name, which may still appear."""


def load_with_address(features: Sequence[Feature], sources: Sources, loaded: LoadedConfig) -> tuple[Sources, LoadedConfig]:
    """Return the sources and the configuration with the final value of `GetRouteIP`. Blocks, and raises `ConfigError`."""
    options = loaded.options
    if sources.route_ip:
        return sources, loaded
    if not loaded.route_ip_keys:
        # A reload may read files that use the function. By the first rule, a restart would keep this address.
        current = options.advertise_addr if is_unspecified(options.bind_addr) else options.bind_addr
        return replace(sources, route_ip=current), loaded
    previous = find_previous_address(loaded)
    sources = replace(sources, route_ip=_wait_for_address(list_servers(options), previous))
    if previous and previous != sources.route_ip:
        _log.warning("the address of this node has changed", extra=fields(old=previous, new=sources.route_ip))
    # A restart must not wait for a name server. `doctor` also compares the routes to named servers.
    elif previous and (text := describe_other_route(previous, list(filter(is_ip, list_servers(options))))):
        _log.warning("the node keeps its previous address", extra=fields(problem=text, action=REMEDY))
    return sources, load(features, sources)


def _wait_for_address(servers: Sequence[str], previous: str) -> str:
    attempts = ambiguous_attempts = 0
    while True:
        try:
            address = choose_address(servers, previous)
            if previous and attempts < _MAX_ATTEMPTS_FOR_PREVIOUS and not _shares_subnet(address, [previous, *servers]):
                raise NoRouteError(f"The previous address {previous} is missing. Unless it returns, the node moves to {address}")
            _require_usable(address)
            return address
        except NoRouteError as error:
            if attempts % _ATTEMPTS_PER_LOG_LINE == 0:
                _log.warning("waiting for a route to the servers, will retry", extra=fields(error=error))
        except ConfigError:
            ambiguous_attempts += 1
            if ambiguous_attempts == _MAX_AMBIGUOUS_ATTEMPTS:
                raise
        attempts += 1
        time.sleep(_RETRY_SECONDS)


def _shares_subnet(address: str, hosts: Sequence[str]) -> bool:
    """Return whether the subnet of one of this machine's addresses contains any of `hosts`. Names are ignored."""
    subnets = [ip_network((address, each.prefix), strict=False) for each in _list_own() if str(each.address) == address]
    return any(ip_address(host) in subnet for host in hosts if is_ip(host) for subnet in subnets)


def _require_usable(address: str) -> None:
    """Raise `NoRouteError` while the kernel still checks that an IPv6 address is unique (RFC 4862, section 5.4)."""
    try:
        with socket.socket(get_family(address), socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError as error:
        raise NoRouteError(f"Cannot use the address {address} yet: {error.strerror}") from None


def find_previous_address(loaded: LoadedConfig) -> str:
    """Return the address that the node should keep, or an empty string for a new node."""
    options = loaded.options
    if "advertise_addr" in loaded.locations and "advertise_addr" not in loaded.route_ip_keys:
        # Other agents use that address. Behind NAT, it leads to the default interface, which `bind_addr` has at this point.
        candidates = (options.advertise_addr, options.bind_addr)
        own = {str(each.address) for each in _list_own()}
        return next((each for each in candidates if each in own), "")
    with suppress(OSError):
        if is_ip(stored := read_surviving_text(Path(options.data_dir, _ADDRESS_FILE))):
            return stored
    # Consul and earlier releases have the address only in the list of members, under the node's name.
    snapshot = Snapshot(keep_on_leave=True)
    with suppress(OSError, ValueError), Path(options.data_dir, LAN_SNAPSHOT).open(encoding="utf-8", errors="replace") as file:
        snapshot.read(file)
    return snapshot.nodes.get(options.node_name, ("", 0))[0]


def store_address(loaded: LoadedConfig) -> None:
    """Store the address of a started agent for `find_previous_address`, if it uses or has used `GetRouteIP`. Blocks."""
    options = loaded.options
    file = Path(options.data_dir, _ADDRESS_FILE)
    try:
        stored = read_surviving_text(file) if file.exists() else None
        if stored != options.advertise_addr and (loaded.route_ip_keys or stored is not None):
            atomic_write(file, f"{options.advertise_addr}\n".encode())
    except OSError as error:
        _log.warning("cannot store the address of this node, so a restart may change it", extra=fields(file=file, error=error))


def list_servers(options: Options) -> list[str]:
    """Return the hosts of the join addresses, without cloud auto-join entries. The join reports invalid addresses."""
    hosts = []
    for address in (*options.retry_join, *options.start_join):
        with suppress(ValueError):
            if not is_cloud_join(address):
                hosts.append(split_host_port(address, 0)[0])
    return hosts


def choose_address(servers: Sequence[str], previous: str) -> str:
    """Apply the module's rules once. Raise `NoRouteError`, or `ConfigError` if the result is ambiguous."""
    own = _list_own()
    if any(str(each.address) == previous for each in own):
        return previous
    targets, problems = _resolve(servers)
    versions = {target.version for target in targets}
    private = [each for each in own if not each.address.is_global and (not versions or each.address.version in versions)]
    if len(private) == 1 and not private[0].bridge and private[0].prefix < private[0].address.max_prefixlen:
        return str(private[0].address)
    routes = _find_routes(targets, problems)
    if len(routes) == 1:
        return next(iter(routes))
    found = f"This machine has {_format_interfaces(own)}. {REMEDY}"
    if routes:
        reason = ", ".join(f"{server} is reached from {source}" for source, server in routes.items())
        raise ConfigError(f"Cannot choose an address to advertise: {reason}. {found}")
    if problems:
        raise NoRouteError(f"No route to a server: {'; '.join(problems)}. {found}")
    candidates = [each.address for each in private if each.default or not each.bridge]
    candidates = [each for each in candidates if each.version == 4] or candidates
    if len(candidates) != 1:
        raise ConfigError(f"Cannot choose an address to advertise: retry_join has no address of another machine. {found}")
    return str(candidates[0])


def _list_own() -> list[InterfaceAddress]:
    try:
        return [each for each in list_interfaces() if each.up and not (each.address.is_loopback or each.address.is_link_local)]
    except OSError as error:
        raise ConfigError(f"Cannot list the addresses of this machine: {error.strerror}. {REMEDY}") from None


def describe_other_route(address: str, servers: Sequence[str]) -> str:
    """Return a sentence if this machine reaches the servers only from addresses other than `address`, or an empty string."""
    routes = _find_routes(*_resolve(servers))
    if not routes or address in routes:
        return ""
    return f"The agent uses {address}, but this machine reaches the servers from {', '.join(routes)}"


def _resolve(servers: Sequence[str]) -> tuple[dict[IpAddress, str], list[str]]:
    """Return the addresses of the servers, each with its server, and a text for each name that does not resolve."""
    targets: dict[IpAddress, str] = {}
    problems = []
    # Many hosts files map the machine's own name to a loopback address, or to its public one.
    public = {each.address for each in _list_own() if each.address.is_global}
    for server in servers:
        try:
            found = [ip_address(each[4][0]) for each in socket.getaddrinfo(server, None, type=socket.SOCK_DGRAM)]
        except (OSError, ValueError) as error:
            problems.append(f"cannot resolve {server}: {error}")
        else:
            targets |= {each: server for each in found if not each.is_loopback and (len(servers) == 1 or each not in public)}
    return targets, problems


def _find_routes(targets: Mapping[IpAddress, str], problems: list[str]) -> dict[str, str]:
    """Return the source addresses with one server for each, preferring IPv4. Add the targets without a route to `problems`."""
    routes: dict[IpAddress, str] = {}
    for target, server in targets.items():
        try:
            source = _find_source(target)
        except OSError as error:
            problems.append(f"{target}: {error.strerror}")
            continue
        if source.is_link_local or source.is_loopback or (source.is_global and not target.is_global):
            problems.append(f"{target} would be reached from {source}, expected a private address")
        else:
            routes.setdefault(source, server)
    version = min((source.version for source in routes), default=0)
    return {str(source): server for source, server in routes.items() if source.version == version}


def _find_source(target: IpAddress) -> IpAddress:
    """Return the source address of packets to `target`. Connecting a UDP socket sends nothing. Raises `OSError`."""
    with socket.socket(get_family(str(target)), socket.SOCK_DGRAM) as probe:
        with suppress(OSError):
            probe.setsockopt(*_PREFER_STABLE_SOURCE)
        probe.connect((str(target), Ports().serf_lan))
        return ip_address(probe.getsockname()[0])


def _format_interfaces(interfaces: Sequence[InterfaceAddress]) -> str:
    return ", ".join(f"{each.address} ({each.name})" for each in interfaces) or "no address"
