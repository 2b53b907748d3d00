"""Checks of the ports that a stopped agent will need, and of those that a running agent connects to."""

import errno
import socket
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

from discovery.base.error_texts import reports_closed_port
from discovery.base.identifiers import join_host_port
from discovery.config.addresses import UNIX_PREFIX
from discovery.config.cloud_join import is_cloud_join
from discovery.config.options import Options
from discovery.features.diagnostics.connections import try_connections
from discovery.membership.pool import split_address

from .findings import SUBJECTS, Finding, Findings, Level
from .target import Target

_WITH_UDP: Final = ("dns", "serf_lan", "serf_wan")


class _Listener(NamedTuple):
    name: str
    """Key in `ports`."""
    host: str
    port: int


def check_ports(target: Target) -> Findings:
    if target.is_responding:
        yield from _check_server_ports(target)
    elif target.options:
        yield from _check_listeners(target.options)
    if target.options and not target.list_servers():
        yield from _check_join_addresses(target.options)


def _try_servers(servers: list[dict[str, Any]]) -> Iterator[tuple[dict[str, Any], str, bool]]:
    """Yield each server whose server port is unreachable, with the error and whether its gossip port accepts connections."""
    errors = try_connections(
        (server["Addr"], int(port)) for server in servers for port in (server["Tags"]["port"], server["Port"])
    )
    for server, error, gossip_error in zip(servers, errors[::2], errors[1::2], strict=True):
        if error:
            yield server, error, not gossip_error


def has_closed_port(target: Target) -> bool:
    """Return whether a server runs, but this machine cannot reach its server port."""
    return any(is_running for _, _, is_running in _try_servers(target.list_servers()))


def _check_server_ports(target: Target) -> Findings:
    servers = target.list_servers()
    unreachable = list(_try_servers(servers))
    for server, error, is_running in unreachable:
        port = int(server["Tags"]["port"])
        if is_running:
            text = f"Port {port} of {SUBJECTS} does not answer, although the gossip port does: {error}."
            action = f"Open TCP port {port} in the firewall for all agents. If it is open, check bind_addr of that server."
            yield Finding(Level.ERROR, text, action, f"{server['Name']} ({server['Addr']})")
        else:
            action = "Check that the server runs, and that firewalls allow this TCP port for all agents."
            subject = f"server {server['Name']} at {join_host_port(server['Addr'], port)}"
            yield Finding(Level.ERROR, f"This machine cannot reach {SUBJECTS}: {error}.", action, subject)
    if not unreachable and _lacks_incoming_connections(target):
        port = int(target.description["Member"]["Tags"]["port"])
        text = f"This server reaches the other servers, but none of them connects to its port {port}."
        yield Finding(Level.ERROR, text, f"Open TCP port {port} in the firewall of this machine for all agents.")
    elif not servers:
        yield Finding(Level.SKIPPED, "No running server is known.")
    elif not unreachable:
        yield Finding(Level.OK, "The server port of each running server is reachable.")


def _lacks_incoming_connections(target: Target) -> bool:
    """Ask the server itself, because a connection from its own machine passes most firewalls."""
    return bool(target.description) and target.is_server and reports_closed_port(target.read_leader_error())


def _check_join_addresses(options: Options) -> Findings:
    """Warn about closed ports before gossip knows the servers. A join address may also be that of a client agent."""
    port = options.ports.server
    servers = []
    for address in (*options.retry_join, *options.start_join):
        # The check of gossip reports invalid addresses.
        with suppress(ValueError):
            if not is_cloud_join(address):
                host, gossip_port = split_address(address, options.ports.serf_lan)
                servers.append({"Addr": host, "Port": gossip_port, "Tags": {"port": port}})
    for server, error, is_running in _try_servers(servers):
        if is_running:
            text = f"Port {port} of {SUBJECTS} does not answer, although the gossip port does: {error}."
            yield Finding(Level.WARNING, text, f"If that is a server, open TCP port {port} in its firewall.", server["Addr"])


def _check_listeners(options: Options) -> Findings:
    results = [_try_listener(listener) for listener in _list_listeners(options)]
    problems = [result for result in results if result]
    if not problems:
        yield Finding(Level.OK, "All configured ports are free.")
    elif len(problems) == len(results) and all(code == errno.EADDRINUSE for code, _ in problems):
        text = "All configured ports are in use, so an agent is probably running."
        yield Finding(Level.WARNING, text, 'Check with "ss -tulpn" that it is the intended one.')
    else:
        yield from (finding for _, finding in problems)


def _list_listeners(options: Options) -> Iterator[_Listener]:
    hosts = {name: getattr(options.addresses, name) for name in options.addresses.__struct_fields__}
    hosts["serf_lan"] = (options.serf_lan,)
    if options.server:
        hosts |= {"serf_wan": (options.serf_wan,), "server": (options.bind_addr,)}
    for name, addresses in hosts.items():
        port = getattr(options.ports, name)
        yield from (_Listener(name, host, port) for host in addresses if port > 0 and not host.startswith(UNIX_PREFIX))


def _try_listener(listener: _Listener) -> tuple[int | None, Finding] | None:
    """Return the error number and the finding, or None if the port is free."""
    address = listener.host, listener.port
    family = socket.AF_INET6 if ":" in listener.host else socket.AF_INET
    for protocol in ("TCP", "UDP") if listener.name in _WITH_UDP else ("TCP",):
        try:
            with socket.socket(family, socket.SOCK_STREAM if protocol == "TCP" else socket.SOCK_DGRAM) as probe:
                # Like the agent, ignore closed connections of a previous run.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, protocol == "TCP")
                probe.bind(address)
        except OSError as error:
            text = f"Cannot listen on {join_host_port(*address)} ({protocol}): {error.strerror}."
            return error.errno, Finding(Level.ERROR, text, _suggest_action(error, listener))
    return None


def _suggest_action(error: OSError, listener: _Listener) -> str:
    if error.errno == errno.EADDRINUSE:
        return f'Stop the program that "ss -tulpn" shows for this port, or change ports.{listener.name}.'
    if error.errno == errno.EACCES:
        return f"Give the agent the capability CAP_NET_BIND_SERVICE, or set ports.{listener.name} to 1024 or more."
    return f"Replace {listener.host} in the configuration by an address of this machine."
