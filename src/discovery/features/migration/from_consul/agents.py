"""Agents and proxies that work with Consul's servers, but would not work with ours."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, Final

from discovery.base.identifiers import fold
from discovery.cli.errors import CommandError
from discovery.config.options import Ports
from discovery.features.migration.snapshot.conversion import Conversion
from discovery.features.migration.snapshot.records import PEERING_LOSS
from discovery.model.agent import MemberInfo
from discovery.model.agentless import is_synthetic
from discovery.model.server_members import ALIVE, CAPABILITIES_TAG, parse_consul_release
from discovery.validation.services import WAN_FEDERATION_KEY
from discovery.validation.unsupported_fields import Finding, find_gaps, find_service_gaps

from .certificates import find_certificate_problems
from .plan import Plan

# Releases of Consul whose requests our servers are known to serve.
_OLDEST = (1, 8)
_NEWEST = (1, 16)

_SHOWN_NAMES: Final = 10
_DEFAULT_PORTS: Final = Ports()
_REPLACE: Final = 'Replace them by "discovery agent" first, which works with Consul\'s servers'
_UNTIL_PEERED: Final = 'until the peering is established again, and "discovery agent" has replaced their agents'
_NEEDS_OUR_AGENT: Final = (
    "Mesh gateways, API gateways and transparent proxies would get no configuration from Consul's agents. "
    'Replace these by "discovery agent" together with the servers'
)


def require_working_agents(plan: Plan, conversion: Conversion) -> None:
    """Reject the migration if an agent or a proxy would stop working. Raises `CommandError` and `RequestError`."""
    members = [*plan.server.list_members(), *plan.server.list_members(wan=True)]
    problems = find_problems(members, plan.server.config, conversion, plan.options.ports, keeps_addresses=bool(plan.replaced))
    if problems := [*problems, *find_certificate_problems(plan)]:
        advice = "Correct this, or pass -accept-broken-agents."
        raise CommandError("\n  - ".join(("these would not continue to work with the new servers:", *problems)) + f"\n{advice}")


def find_problems(
    members: Iterable[MemberInfo],
    server_config: Mapping[str, Any],
    conversion: Conversion,
    ports: Ports = _DEFAULT_PORTS,
    *,
    keeps_addresses: bool = True,
) -> list[str]:
    """Return one sentence for each reason, with the names that it applies to.

    `server_config` is Consul's `DebugConfig`. `ports` and `keeps_addresses` describe the new servers.
    """
    names: defaultdict[str, set[str]] = defaultdict(set)
    members = list(members)
    checks = (
        _check_members(members, server_config),
        _check_proxies(members, conversion),
        _check_dataplanes(server_config, conversion, ports, keeps_addresses=keeps_addresses),
        _check_copies(members, server_config, conversion),
    )
    for reason, name in chain(*checks):
        names[reason].add(name)
    return [f"{reason}: {_format_names(sorted(found))}." for reason, found in names.items()]


def _check_members(members: Iterable[MemberInfo], config: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    has_auto_config = config.get("AutoConfig", {}).get("Authorizer", {}).get("Enabled")
    for member in members:
        tags = member.tags
        build = member.tags.get("build", "").partition(":")[0]
        is_server = tags.get("role") == "consul"
        if member.status != ALIVE or CAPABILITIES_TAG in tags or (is_server and tags.get("dc") == config["Datacenter"]):
            continue
        release = parse_consul_release(tags)[:2]
        if not _OLDEST <= release <= _NEWEST:
            expected = " to ".join(f"{major}.{minor}" for major, minor in (_OLDEST, _NEWEST))
            advice = "Their requests were never tried with our servers" if is_server else _REPLACE
            yield f"Agents run Consul {build or 'of an unknown release'}, expected {expected}. {advice}", member.name
        if is_server:
            if config.get("ConnectMeshGatewayWANFederationEnabled"):
                yield "Servers of other datacenters are reached through mesh gateways. Connect them directly", member.name
            continue
        if tags.get("segment") or tags.get("ap", "default") not in ("", "default"):
            yield "Agents are in a network segment or an admin partition. Move them to the default one", member.name
        elif "+ent" in build or "ent" in config.get("VersionMetadata", ""):
            yield f"Agents of Consul Enterprise get their license from the servers. {_REPLACE}", member.name
        if has_auto_config:
            yield "Agents may depend on auto_config. Give them their own configuration, and disable it in Consul", member.name


def _check_copies(members: list[MemberInfo], config: Mapping[str, Any], conversion: Conversion) -> Iterator[tuple[str, str]]:
    """Yield the entries that a secondary datacenter with Consul's servers would no longer get completely."""
    datacenter = config.get("Datacenter")
    if (config.get("PrimaryDatacenter") or datacenter) == datacenter and any(
        each.status == ALIVE and each.tags.get("dc", datacenter) != datacenter and CAPABILITIES_TAG not in each.tags
        for each in members
    ):
        for entry in conversion.sections["config_entries"]:
            if entry["Kind"] == "inline-certificate":
                yield "Consul's secondary datacenters would lose the keys of these inline-certificate entries", entry["Name"]


def _check_dataplanes(
    config: Mapping[str, Any], conversion: Conversion, ports: Ports, *, keeps_addresses: bool
) -> Iterator[tuple[str, str]]:
    """Yield the proxies without an agent that would not find the new servers. They know only an address and one gRPC port."""
    pairs = [("grpc", ports.grpc, config.get("GRPCPort", 0))]
    # Without a certificate, Consul opens its port with TLS only for peering.
    if config.get("TLS", {}).get("GRPC", {}).get("CertFile"):
        pairs.append(("grpc_tls", ports.grpc_tls, config.get("GRPCTLSPort", 0)))
    steps = [f"Set ports.{key} to {theirs}, as in Consul" for key, ours, theirs in pairs if 0 < theirs != ours]
    if not keeps_addresses:
        steps.append("Let their addresses of the servers lead to the new machines right after step 5")
    nodes = {fold(node.node) for node in conversion.sections["nodes"] if is_synthetic(node)}
    for row in conversion.sections["services"]:
        if steps and row.service.kind and fold(row.node) in nodes:
            reason = "Proxies without a client agent (consul-dataplane) would not reach the new servers"
            yield ". ".join((reason, *steps)), f"{row.service.id} on {row.node}"


def _check_proxies(members: list[MemberInfo], conversion: Conversion) -> Iterator[tuple[str, str]]:
    sections = conversion.sections
    entries = {(entry["Kind"], fold(entry["Name"])): entry for entry in sections["config_entries"]}
    # For gateways and transparent proxies, Consul's agents call methods that our servers do not have.
    with_consul = {fold(member.name) for member in members if member.status == ALIVE and CAPABILITIES_TAG not in member.tags}
    has_peers = any(loss.startswith(PEERING_LOSS) for loss in conversion.losses)
    for row in sections["services"]:
        kind = row.service.kind
        proxy = row.service.proxy
        name = f"{row.service.id} on {row.node}"
        defaults = ("service-defaults", fold(proxy.destination_service_name)), ("proxy-defaults", "global")
        mode = next(filter(None, (proxy.mode, *(entries.get(key, {}).get("Mode") for key in defaults))), "")
        needs_our_agent = kind in ("mesh-gateway", "api-gateway") or (kind == "connect-proxy" and mode == "transparent")
        if needs_our_agent and fold(row.node) in with_consul:
            yield _NEEDS_OUR_AGENT, name
        if kind == "mesh-gateway" and (row.service.meta or {}).get(WAN_FEDERATION_KEY) == "1":
            yield "Mesh gateways would not connect the servers of other datacenters. Connect them directly", name
        if kind == "mesh-gateway" and has_peers:
            yield f"Mesh gateways would carry no traffic of peered clusters {_UNTIL_PEERED}", name
        if any(upstream.destination_peer for upstream in proxy.upstreams or ()):
            yield f"Proxies would not reach their upstreams in a peered cluster {_UNTIL_PEERED}", name


def describe_protections(conversion: Conversion) -> Iterator[str]:
    """Yield a warning for each protection that proxies do not have, with all entries and registrations that have it."""
    sections = conversion.sections
    found = [(f"{row['Kind']}/{row['Name']}", find_gaps(row["Kind"], row)) for row in sections["config_entries"]]
    found += [(f"{row.service.id} on {row.node}", find_service_gaps(row.service)) for row in sections["services"]]
    owners: dict[Finding, dict[str, None]] = {}
    for name, findings in found:
        for finding in findings:
            if finding.is_protection:
                owners.setdefault(finding, {})[name] = None
    for finding, names in owners.items():
        yield f"Warning: {finding}\n  It is set in: {', '.join(names)}"


def _format_names(names: list[str]) -> str:
    others = len(names) - _SHOWN_NAMES
    return ", ".join(names[:_SHOWN_NAMES]) + (f" and {others} more" if others > 0 else "")
