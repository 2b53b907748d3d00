"""Checks of the ports that a stopped agent will need, and of those that a running agent connects to."""

import errno
import socket
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from discovery.api_client.members import Member, parse_member
from discovery.base.error_texts import reports_closed_port
from discovery.base.identifiers import join_host_port, split_host_port
from discovery.config.addresses import UNIX_PREFIX
from discovery.config.cloud_join import is_cloud_join
from discovery.config.options import Options
from discovery.features.diagnostics.connections import try_connections

from .findings import SUBJECTS, Finding, Findings, Level, format_names
from .target import Target

_WITH_UDP: Final = ("dns", "serf_lan", "serf_wan")


class _Listener(NamedTuple):
    name: str
    """Key in `ports`."""
    host: str
    port: int


class _Probe(NamedTuple):
    """Errors of connections to a server's two ports. An empty text means that the port accepts connections."""

    server: Member
    rpc_error: str
    gossip_error: str


def check_ports(target: Target) -> Findings:
    if target.is_responding:
        yield from _check_server_ports(target)
    elif target.options:
        yield from _check_listeners(target.options)
    if target.options and not target.list_servers():
        yield from _check_join_addresses(target.options)


def _try_servers(servers: list[Member]) -> list[_Probe]:
    errors = try_connections((server.addr, int(port)) for server in servers for port in (server.tags["port"], server.port))
    return list(map(_Probe, servers, errors[::2], errors[1::2]))


def has_closed_port(target: Target) -> bool:
    """Return whether a server runs, but this machine cannot reach its server port."""
    return any(each.rpc_error and not each.gossip_error for each in _try_servers(target.list_servers()))


def _check_server_ports(target: Target) -> Findings:
    servers = target.list_servers()
    # A server with a closed gossip port counts as failed, although it runs.
    probes = _try_servers(servers + target.list_failed_servers())
    unreachable = [each for each in probes if each.rpc_error or each.gossip_error]
    remote = [each for each in probes if each.server.name != target.description["Config"]["NodeName"]]
    if finding := _find_common_fault(target, remote):
        yield finding
    else:
        yield from map(_describe_unreachable, unreachable)
    if not any(each.rpc_error for each in unreachable if each.server in servers) and _is_missing_incoming_connections(target):
        port = int(parse_member(target.description["Member"]).tags["port"])
        text = f"This server can reach the other servers, but none of them connects to its port {port}."
        yield Finding(Level.ERROR, text, f"Open TCP port {port} in this machine's firewall for all agents.")
    elif not servers:
        yield Finding(Level.SKIPPED, "No running server is known.")
    elif not unreachable:
        yield Finding(Level.OK, "The server port of each running server is reachable.")


def _find_common_fault(target: Target, probes: list[_Probe]) -> Finding | None:
    """Return one finding if several remote servers all fail in the same way, because this machine may then be the cause."""
    faults = {(bool(each.rpc_error), bool(each.gossip_error)) for each in probes}
    if len(probes) < 2 or len(faults) > 1 or faults == {(False, False)}:
        return None
    server, rpc_error, gossip_error = probes[0]
    names = format_names(f"{each.server.name} ({each.server.addr})" for each in probes)
    servers = f"any {'other ' if target.is_server else ''}server: {names}: {rpc_error or gossip_error}"
    if rpc_error and gossip_error:
        action = "Start these servers. If they are running, fix the network or the firewall between this machine and them."
        return Finding(Level.ERROR, f"This machine cannot reach {servers}.", action)
    port = f"server port {server.tags['port']}" if rpc_error else f"gossip port {server.port}"
    action = (
        "The servers are running. If other machines reach that port, open it in this machine's firewall, otherwise in theirs."
    )
    return Finding(Level.ERROR, f"This machine cannot reach the {port} of {servers}.", action)


def _describe_unreachable(probe: _Probe) -> Finding:
    server, rpc_error, gossip_error = probe
    port = int(server.tags["port"])
    subject = f"{server.name} ({server.addr})"
    if not rpc_error:
        text = f"The gossip port {server.port} of {SUBJECTS} is unreachable, but the server port responds: {gossip_error}."
        return Finding(Level.ERROR, text, f"Open port {server.port} for TCP and UDP in that server's firewall.", subject)
    if not gossip_error:
        text = f"Port {port} of {SUBJECTS} is unreachable, but the gossip port responds: {rpc_error}."
        action = f"Open TCP port {port} in the firewall for all agents. If it is open, check bind_addr on that server."
        return Finding(Level.ERROR, text, action, subject)
    action = "Check that the server is running, and that firewalls allow this TCP port for all agents."
    subject = f"server {server.name} at {join_host_port(server.addr, port)}"
    # Agents avoid a server that they know as failed. The check of Raft reports a lost quorum.
    level = Level.WARNING if server.status == "failed" else Level.ERROR
    return Finding(level, f"This machine cannot reach {SUBJECTS}: {rpc_error}.", action, subject, is_failure=True)


def _is_missing_incoming_connections(target: Target) -> bool:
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
                host, gossip_port = split_host_port(address, options.ports.serf_lan)
                servers.append(Member(name="", addr=host, port=gossip_port, tags={"port": str(port)}))
    for server, error, gossip_error in _try_servers(servers):
        if error and not gossip_error:
            text = f"Port {port} of {SUBJECTS} is unreachable, but the gossip port responds: {error}."
            yield Finding(Level.WARNING, text, f"If that is a server, open TCP port {port} in its firewall.", server.addr)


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
        return f'Stop the process that "ss -tulpn" shows for this port, or change ports.{listener.name}.'
    if error.errno == errno.EACCES:
        return f"Give the agent the CAP_NET_BIND_SERVICE capability, or set ports.{listener.name} to 1024 or more."
    return f"Replace {listener.host} in the configuration with an address of this machine."
