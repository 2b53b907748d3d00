"""Check that the servers can configure the proxies of nodes without an agent.

consul-dataplane learns only the addresses of the servers, and uses the same gRPC port for all of them.
"""

from typing import Final

from discovery.api_client.members import Member
from discovery.base.identifiers import join_host_port
from discovery.features.diagnostics.connections import try_connections
from discovery.model.agentless import SYNTHETIC_NODE_META
from discovery.model.server_members import GRPC_PORT_TAGS
from discovery.syntax.duration import Duration

from .findings import SUBJECTS, Finding, Findings, Level, format_names
from .target import Target

_STREAM_GAUGES: Final = ("xds.server.streams", "xds.server.stream_limit")
_HIGH_SHARE: Final = 0.8
_PAUSE_SECONDS_PER_STREAM: Final = 0.003
"""Time that each stream adds to a full garbage collection. Source: docs/operations/capacity-planning.md."""
_SET_PORT: Final = "Set ports.grpc_tls to the same port on all servers, and restart them one at a time."


def check_dataplanes(target: Target) -> Findings:
    yield from _check_streams(target)
    yield from _check_ports(target)


def _check_streams(target: Target) -> Findings:
    """Compare the streams of this server with its limit and its Raft timing. Client agents and Consul report no limit."""
    streams, limit = (sum(each["Value"] for each in target.read_gauges(name)) for name in _STREAM_GAUGES)
    if limit and streams > _HIGH_SHARE * limit:
        text = f"This server has {streams:.0f} proxy streams, and turns away agentless proxies above {limit:.0f}."
        action = "Check that the other servers have enough free streams for its proxies. If not, raise limits.xds_max_streams."
        yield Finding(Level.WARNING, text, action)
    if limit and (timeout := target.description["DebugConfig"].get("ConsulRaftElectionTimeout")):
        yield from _check_pause(streams, Duration.parse(timeout).seconds)


def _check_pause(streams: float, timeout_seconds: float) -> Findings:
    """Warn if a full garbage collection may outlast the leader's lease, which is half of the election timeout."""
    pause_seconds = streams * _PAUSE_SECONDS_PER_STREAM
    if 2 * pause_seconds > timeout_seconds:
        text = (
            f"With {streams:.0f} xDS streams, a full garbage collection can pause this server for {pause_seconds:.1f} s. "
            f"That can cause an election, because the election timeout is {timeout_seconds:g} s."
        )
        action = "Add servers, or raise performance.raft_multiplier on all servers. 5 is enough for 700 streams on each."
        yield Finding(Level.WARNING, text, action)


def _check_ports(target: Target) -> Findings:
    if not (servers := target.list_servers()) or not (proxies := _list_proxies(target)):
        return
    ports = {server.name: _list_ports(server) for server in servers}
    closed = [name for name, each in ports.items() if not each]
    if len(closed) == len(servers):
        text = f"No server has a gRPC port, so these agentless proxies get no configuration: {format_names(proxies)}."
        yield Finding(Level.ERROR, text, _SET_PORT)
        return
    if closed:
        text = f"Agentless proxies cannot use these servers, which have no gRPC port: {format_names(closed)}."
        yield Finding(Level.WARNING, text, _SET_PORT)
    if not (shared := set.intersection(*filter(None, ports.values()))):
        found = format_names(f"{name} has {tag}={port}" for name, each in ports.items() for tag, port in each)
        yield Finding(Level.WARNING, f"Agentless proxies use one gRPC port for all servers, but {found}.", _SET_PORT)
        return
    unreachable = list(_try_ports([each for each in servers if ports[each.name]], sorted(port for _, port in shared)))
    yield from unreachable
    if not closed and not unreachable:
        yield Finding(Level.OK, "Each server accepts connections on the gRPC port, which agentless proxies use.")


def _list_proxies(target: Target) -> list[str]:
    """Return the names of the sidecars and gateways that use consul-dataplane, as far as the token may read them."""
    ((key, value),) = SYNTHETIC_NODE_META.items()
    params: dict[str, str | bool] = {"stale": True, "node-meta": f"{key}:{value}", "filter": 'ServiceKind != ""'}
    return list(target.client.get("/v1/catalog/services", params).json() or ())


def _list_ports(server: Member) -> set[tuple[str, int]]:
    return {(tag, int(server.tags[tag])) for tag in GRPC_PORT_TAGS if tag in server.tags}


def _try_ports(servers: list[Member], ports: list[int]) -> Findings:
    """Yield a warning for each server of which no port answers. One is enough: the port without TLS is often for loopback."""
    errors = iter(try_connections((server.addr, port) for server in servers for port in ports))
    action = (
        "Add that server's advertised address to addresses.grpc_tls or addresses.grpc, which default to client_addr. "
        "Open the port in its firewall for the pods."
    )
    for server in servers:
        results = [next(errors) for _ in ports]
        if all(results):
            text = f"This machine cannot reach the gRPC port of {SUBJECTS}, which agentless proxies need: {results[-1]}."
            yield Finding(Level.WARNING, text, action, f"{server.name} at {join_host_port(server.addr, ports[-1])}")
