"""Checks of the ports that a stopped agent will need, and of those that a running agent connects to."""

import errno
import socket
from collections.abc import Iterator
from typing import Final, NamedTuple

from discovery.config.addresses import UNIX_PREFIX
from discovery.config.options import Options
from discovery.features.diagnostics.connections import try_connections
from discovery.model.identifiers import join_host_port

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


def _check_server_ports(target: Target) -> Findings:
    servers = target.list_servers()
    addresses = [(server["Addr"], int(server["Tags"]["port"])) for server in servers]
    errors = try_connections(addresses)
    for server, address, error in zip(servers, addresses, errors, strict=True):
        if error:
            action = "Check that the server runs, and that firewalls allow this TCP port for all agents."
            subject = f"server {server['Name']} at {join_host_port(*address)}"
            yield Finding(Level.ERROR, f"This machine cannot reach {SUBJECTS}: {error}.", action, subject)
    if not servers:
        yield Finding(Level.SKIPPED, "No running server is known.")
    elif not any(errors):
        yield Finding(Level.OK, "The server port of each running server is reachable.")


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
