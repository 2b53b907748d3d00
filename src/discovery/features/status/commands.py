"""`status`: the first page of the web UI in a terminal. The servers rate the services, even if no agent serves pages.

With a name, it prints the agent's explanation of why that service or DNS name is or is not in DNS.
"""

import json
import sys
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, NoReturn

from discovery.api_client import callers
from discovery.api_client.client import Client, RequestError, StatusError
from discovery.api_client.frozen_checks import describe_frozen_checks, read_frozen_checks
from discovery.api_client.wording import format_names, format_seconds
from discovery.base.error_kinds import UNAVAILABLE_KINDS, ErrorKind
from discovery.cli.action import Action
from discovery.cli.client import create_client
from discovery.cli.commands.operator import describe_problems
from discovery.cli.endpoint import AGENT_FLAGS, SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, escape_unprintable, format_table, is_json, print_result
from discovery.cli.terminal import Colour, colourize
from discovery.model.records import PING_CHECK_ID, SERF_CHECK_ID
from discovery.model.server_members import ALIVE, PROBLEMS_TAG, SYNC_REJECTED

from .older_agents import describe_older_agents, list_exclusive_names
from .schema import DEGRADED, DOWN

type _Json = dict[str, Any]

_WELL: Final = "well"
_UNKNOWN: Final = "unknown"
_EXIT_CODES: Final = {_WELL: 0, _UNKNOWN: 1, DOWN: 2, DEGRADED: 3}
"""Every other failure of a command has the code 1 too, so none of them looks like a result."""
_COLOURS: Final = {_WELL: Colour.GREEN, _UNKNOWN: Colour.YELLOW, DOWN: Colour.RED, DEGRADED: Colour.YELLOW}
_ORDER: Final = (DOWN, DEGRADED, "warning", "maintenance")
_COUNTS: Final = ("Passing", "Warning", "Critical", "Maintenance", "Standby")
_TIMEOUT_SECONDS: Final = 15.0
_CALLERS_SECONDS: Final = 5.0
_WATCH_SECONDS: Final = 2.0
_MAX_REASON_CHARACTERS: Final = 120


def _show_status(args: Arguments) -> int:
    client = create_client(args)._replace(timeout_seconds=_TIMEOUT_SECONDS)
    if len(args.positional) > 1:
        raise CommandError(f"Too many arguments (expected 0 or 1, got {len(args.positional)})")
    if "" in args.positional:
        raise CommandError("The service name is empty")
    read = partial(_read_dns_report, client, args.positional[0]) if args.positional else partial(_read_report, client)
    format_report = _format_dns_report if args.positional else _format_report
    if args.flag("watch"):
        _watch(args, read, format_report)
    report = read()
    # -watch omits the callers, which would make each report differ from the previous one.
    if report.get("Service"):
        report |= _read_callers(client, report)
    print_result(args, format_report(report), report)
    return _EXIT_CODES[report["Status"]]


def _watch(args: Arguments, read: Callable[[], _Json], format_report: Callable[[_Json], str]) -> NoReturn:
    """Print each different report. A blocking query would not notice the loss of the leader."""
    previous = None
    while True:
        report = read()
        if report != previous:
            print(json.dumps(report) if is_json(args) else f"{time.strftime('%H:%M:%S')} {format_report(report)}\n", flush=True)
        previous = report
        time.sleep(_WATCH_SECONDS)


# --- One service ---


def _read_dns_report(client: Client, name: str) -> _Json:
    """Return the document of `-format=json`. Without an answer from the agent, it has only `Status` and `Summary`."""
    try:
        reply: _Json = client.get(f"/v1/internal/ui/dns-status/{name}").json()
        reply["RejectedNodes"] = _read_rejected_nodes(client, reply.get("Datacenter", "")) if reply.get("Service") else []
        if external := set(reply.get("ExternalServices", ())):
            frozen = [each for each in read_frozen_checks(client) if external.intersection(each["Services"])]
            sentences = [f"The current health of external instances. {each}" for each in describe_frozen_checks(frozen)]
            reply["NotExamined"] = [*sentences, *reply.get("NotExamined", ())]
        splits = [each["Name"] for each in reply.get("Splits", ())]
        exclusive = [reply["Exclusive"]] if "Exclusive" in reply else []
        if splits or exclusive:
            reply["OlderAgents"] = list(describe_older_agents(client, splits, lambda: exclusive))
    except RequestError as error:
        is_old = isinstance(error, StatusError) and error.status == 404
        reason = "The agent must run a discovery version newer than 0.3." if is_old else _describe_failure(error)
        return {"Status": _UNKNOWN, "Summary": f"Cannot tell whether {name} is in DNS. {reason}"}
    if unhealthy := reply.get("Unhealthy"):
        is_down = unhealthy == reply["Returned"]
        subject = "All of them are" if is_down else _count(unhealthy, "of them is", "of them are")
        summary = f"{_describe_presence(name, reply)} {subject} unhealthy, and only in DNS because of the panic_threshold."
        down = _UNKNOWN if reply["IsPartial"] else DOWN
        return {"Status": down if is_down else DEGRADED, "Summary": summary, **reply}
    if reply["Returned"]:
        is_degraded = reply.get("Claimants") or reply.get("OlderAgents") or any("Impact" in s for s in reply.get("Splits", ()))
        return {"Status": DEGRADED if is_degraded else _WELL, "Summary": _describe_presence(name, reply), **reply}
    first = reply["Obstacles"][0]
    reason = first["Reason"]
    step = first["NextStep"]
    if first["Cause"] == "forwarded":
        return {"Status": _UNKNOWN, "Summary": f"Cannot tell whether {name} is in DNS, because {reason}: {step}.", **reply}
    summary = f"{name} is not in DNS, because {reason}: {step}."
    if first["Cause"] in ("tag", "port"):
        summary = f"{name} is not in DNS. {reason[0].upper()}{reason[1:]}. {step[0].upper()}{step[1:]}."
    if reply["IsPartial"]:
        return {"Status": _UNKNOWN, "Summary": f"As far as your token can see, {summary}", **reply}
    return {"Status": DOWN, "Summary": summary, **reply}


def _read_callers(client: Client, report: _Json) -> _Json:
    """Return the field `Callers` with the response of `/v1/callers` and a `Summary`, or no field while that feature is off."""
    client = client._replace(timeout_seconds=_CALLERS_SECONDS, empty_results=None)
    try:
        answer = client.get(callers.PATH, {"service": report["Service"], "dc": report["Datacenter"]}).json()
    except RequestError as error:
        is_off = isinstance(error, StatusError) and error.status == 404
        return {} if is_off else {"Callers": {"Summary": f"unknown. {error}"}}
    answer["Callers"] = [row for row in answer["Callers"] if row["Datacenter"] == report["Datacenter"] and not row["Peer"]]
    found = callers.describe_callers(answer) if answer["Callers"] else "none seen"
    return {"Callers": {"Summary": f"{found}. {callers.describe_coverage(answer)}", **answer}}


def _describe_presence(name: str, reply: _Json) -> str:
    start = f"{name} is in DNS" if name == reply["DNSName"] else f"{name} is in DNS as {reply['DNSName']}"
    if answers := reply.get("Answers"):
        return f"{start}, and resolves to {format_names(answers)}."
    source = f" of {reply['Source']}" if reply.get("Source") else ""
    return f"{start}, with {reply['Returned']} of {_count(reply['Instances'], 'instance', 'instances')}{source}."


def _format_dns_report(report: _Json) -> str:
    obstacles = report.get("Obstacles", [])
    further = obstacles if report.get("Returned") else [each for each in obstacles if each != obstacles[0]]
    lines = [f"Excluded: {each['Reason']}: {each['NextStep']}." for each in further]
    if (unlisted := report.get("Instances", 0) - report.get("Returned", 0) - len(obstacles)) > 0:
        lines.append(f"Excluded: {_count(unlisted, 'more instance', 'more instances')}.")
    lines += [f"Holder: {report['Holder']}"] if "Holder" in report else []
    lines += [f"Second claimant: {format_names(report['Claimants'])}"] if "Claimants" in report else []
    lines += [f"Override: {each}" for each in report.get("Overrides", ())]
    lines += _format_traffic(report)
    lines += [f"Zones: {report['Zones']}"] if report.get("Zones") else []
    lines += [f"Not checked: {each}" for each in report.get("NotExamined", [])]
    lines += _format_rejections(report)
    if "Callers" in report:
        lines.append(f"Callers: {report['Callers']['Summary']}")
    headline = colourize(escape_unprintable(report["Summary"]), _COLOURS[report["Status"]], sys.stdout)
    return "\n".join([headline, *map(escape_unprintable, lines)])


# --- Report ---


def _read_report(client: Client) -> _Json:
    """Return the document of `-format=json`. `Unknown` has the reasons why it may be incomplete or out of date."""
    unknown: list[str] = []
    cluster: _Json | None = None
    health: _Json = {}
    closed: list[_Json] = []
    peers: list[_Json] = []
    rejected: list[str] = []
    frozen: list[_Json] = []
    splits: list[_Json] = []
    older: list[str] = []
    try:
        leader = client.get("/v1/status/leader").json()
        if not leader:
            unknown.append('The cluster has no leader, so its data may be out of date. Run "discovery doctor" on a server.')
        # A server that is cut off still names its last leader. Only a consistent read shows that the data is current.
        params: _Json = {"limit": 1, "consistent" if leader else "stale": True}
        health = client.get("/v1/internal/ui/service-health", params).json()
        cluster = _read_cluster(client, leader) if leader else None
        closed = _read_closed_proxies(client)
        peers = _read_failing_peers(client)
        rejected = _read_rejected_nodes(client, str(client.scope.get("dc", "")))
        frozen = read_frozen_checks(client) if leader else []
        splits = _read_splits(client)
        older = list(describe_older_agents(client, [each["Name"] for each in splits], partial(list_exclusive_names, client)))
    except RequestError as error:
        unknown.append(_describe_failure(error))
    if health.get("IsPartial"):
        unknown.append(
            'The token cannot read all services and nodes. Use one with "read" for service_prefix "" and node_prefix "".'
        )
    rows = health.get("Services", [])
    services = sorted((_describe_service(row) for row in rows if "Problem" in row), key=_rank_service)
    nodes = _describe_nodes(health.get("FailedNodes", []), services)
    found = {service["Status"] for service in services} | {each.get("Impact") for each in splits}
    is_degraded = DEGRADED in found or nodes or peers or rejected or frozen or older or (cluster and cluster["UnhealthyServers"])
    if unknown:
        status = _UNKNOWN
    elif DOWN in found or closed:
        status = DOWN
    elif is_degraded:
        status = DEGRADED
    else:
        status = _WELL
    return {
        "Status": status,
        "Unknown": unknown,
        "Cluster": cluster,
        "TotalServices": len(rows) + health.get("Omitted", {}).get("Services", 0),
        "Services": services,
        "FailedNodes": nodes,
        "ClosedProxies": closed,
        "FailingPeers": peers,
        "RejectedNodes": rejected,
        "FrozenChecks": frozen,
        "Holders": {row["Name"]: row["Holder"] for row in rows if "Holder" in row},
        "Overrides": {row["Name"]: row["Overrides"] for row in rows if "Overrides" in row},
        "Splits": splits,
        "OlderAgents": older,
    }


def _read_rejected_nodes(client: Client, datacenter: str) -> list[str]:
    """Return the agents that announce rejected registrations. Gossip has only those of the agent's own datacenter."""
    members = client._replace(empty_results=None).get("/v1/agent/members", {"filter": f'"{PROBLEMS_TAG}" in Tags'}).json()
    return sorted(
        each["Name"]
        for each in members
        if each["Status"] == ALIVE
        and SYNC_REJECTED in each["Tags"].get(PROBLEMS_TAG, "").split()
        and datacenter in ("", each["Tags"].get("dc"))
    )


def _read_splits(client: Client) -> list[_Json]:
    """Return the splits. Earlier releases cannot list them, and `block_endpoints` may forbid it."""
    response = client._replace(empty_results=None).get("/v1/internal/ui/splits", accept=(200, 403, 404))
    return list(response.json()) if response.status == 200 else []


def _read_closed_proxies(client: Client) -> list[_Json]:
    """Return the proxies that reject all traffic. Earlier releases and binaries without the mesh cannot list them."""
    try:
        proxies: list[_Json] = client.get("/v1/internal/ui/closed-proxies", {"stale": True}).json()
    except StatusError as error:
        if error.status == 404 or error.kind in UNAVAILABLE_KINDS:
            return []
        raise
    return proxies


def _read_failing_peers(client: Client) -> list[_Json]:
    """Return the peerings that do not exchange all data. There are none if peering is off, or without `peering:read`."""
    try:
        peerings = client.get("/v1/peerings", {"stale": True}).json()
    except StatusError as error:
        if error.status in (403, 404) or error.kind in (*UNAVAILABLE_KINDS, ErrorKind.PEERING_DISABLED):
            return []
        raise
    return [
        {"Name": each["Name"], "State": each["State"], "Since": each.get("LastContact", ""), "Reason": each.get("Error", "")}
        for each in peerings
        if each["State"] == "FAILING" or each.get("Error")
    ]


def _describe_failure(error: RequestError) -> str:
    if isinstance(error, StatusError) and error.status == 404:
        return "The agent does not support service summaries. It must run a discovery version newer than 0.2."
    if isinstance(error, StatusError) and error.kind in (ErrorKind.NO_SERVERS, ErrorKind.SERVER_UNREACHABLE):
        return f'The agent cannot reach a server: {error.text}. Run "discovery doctor" on its host and on a server.'
    return f"Cannot read the status: {error}"


def _read_cluster(client: Client, leader: str) -> _Json:
    """Return the state of the servers. Without `operator:read`, only the address of the leader is known."""
    response = client.get("/v1/operator/autopilot/health", accept=(200, 403, 429))
    if response.status == 403:
        return {"Leader": leader, "Servers": None, "UnhealthyServers": None, "FailureTolerance": None}
    health = response.json()
    servers = health["Servers"] or []
    problems = describe_problems(health)
    return {
        **({"Problems": problems} if problems else {}),
        "Leader": next((server["Name"] for server in servers if server["Leader"]), leader),
        "Servers": len(servers),
        "UnhealthyServers": sorted(server["Name"] or server["Address"] for server in servers if not server["Healthy"]),
        "FailureTolerance": health["FailureTolerance"],
    }


def _describe_service(row: _Json) -> _Json:
    problem = row["Problem"]
    return {
        "Name": row["Name"],
        "Status": row.get("Impact") or problem["Status"],
        "Healthy": row.get("Passing", 0) + row.get("Warning", 0),
        "Instances": sum(row.get(state, 0) for state in _COUNTS),
        "Since": row.get("ImpactSince") or problem.get("Since", ""),
        "Check": problem,
        "OnFailedNodes": row.get("OnFailedNodes", {}),
    }


def _rank_service(service: _Json) -> tuple[int, float]:
    return _ORDER.index(service["Status"]), service["Healthy"] / service["Instances"]


def _describe_nodes(checks: list[_Json], services: list[_Json]) -> list[_Json]:
    """Return the nodes that have failed or have a critical check, first those that affect most services."""
    affected: dict[str, list[str]] = {}
    for service in services:
        for node in service["OnFailedNodes"]:
            affected.setdefault(node, []).append(service["Name"])
    nodes = [
        {"Name": check["Node"], "Since": check.get("Since", ""), "Check": check, "Services": affected.get(check["Node"], [])}
        for check in checks
    ]
    return sorted(nodes, key=lambda node: -len(node["Services"]))


# --- Text ---


def _format_report(report: _Json) -> str:
    headline = colourize(escape_unprintable(" ".join(_list_sentences(report))), _COLOURS[report["Status"]], sys.stdout)
    cluster = report["Cluster"]
    remarks = [*report["Unknown"], *([_format_cluster(cluster), *cluster.get("Problems", ())] if cluster else [])]
    remarks += _format_rejections(report)
    remarks += describe_frozen_checks(report["FrozenChecks"])
    remarks += _format_traffic(report)
    remarks += [f"Holder of {name}: {holder}" for name, holder in report["Holders"].items()]
    remarks += [f"Overrides of {name}: {_count(n, 'instance', 'instances')}" for name, n in report["Overrides"].items()]
    services = [
        (each["Name"], each["Status"], f"{each['Healthy']} of {each['Instances']}", _format_since(each), _format_cause(each))
        for each in report["Services"]
    ]
    nodes = [
        (each["Name"], _format_since(each), format_names(each["Services"]) or "-", _format_reason(each["Check"]))
        for each in report["FailedNodes"]
    ]
    parts = ["\n".join([headline, *map(escape_unprintable, remarks)])]
    if services:
        parts.append(format_table([("Service", "Status", "Healthy", "Since", "Reason"), *services]))
    if nodes:
        parts.append(format_table([("Node", "Since", "Affects", "Reason"), *nodes]))
    if proxies := [(each["Name"], str(each["Instances"]), each["Reason"]) for each in report["ClosedProxies"]]:
        parts.append(format_table([("Closed proxy", "Instances", "Reason"), *proxies]))
    if peers := [(each["Name"], each["State"], _format_since(each), each["Reason"] or "-") for each in report["FailingPeers"]]:
        parts.append(format_table([("Peer", "State", "Last contact", "Reason"), *peers]))
    return "\n\n".join(parts)


def _list_sentences(report: _Json) -> Iterator[str]:
    down, degraded = ([each["Name"] for each in report["Services"] if each["Status"] == impact] for impact in (DOWN, DEGRADED))
    if report["Unknown"]:
        yield "The status is unknown."
    if down:
        yield f"{format_names(down)} {'is' if len(down) == 1 else 'are'} down."
    if closed := sorted({each["Name"] for each in report["ClosedProxies"]}):
        yield f"{format_names(closed)} {'rejects' if len(closed) == 1 else 'reject'} all traffic."
    if degraded:
        yield f"{_count(len(degraded), 'service is', 'services are')} degraded."
    failed = sum(each["Check"]["CheckID"] in (SERF_CHECK_ID, PING_CHECK_ID) for each in report["FailedNodes"])
    if failed:
        yield f"{_count(failed, 'node has', 'nodes have')} failed."
    if others := len(report["FailedNodes"]) - failed:
        yield f"{_count(others, 'node has', 'nodes have')} a critical check."
    if peers := [each["Name"] for each in report["FailingPeers"]]:
        yield f"Services shared with {format_names(peers)} may be out of date."
    if frozen := len(report["FrozenChecks"]):
        yield f"{_count(frozen, 'external check does', 'external checks do')} not run."
    broken = [each for each in report["Splits"] if "Impact" in each]
    for each in broken:
        yield f"The split {each['Name']} {'sends traffic nowhere' if each['Impact'] == DOWN else 'is degraded'}."
    if report["OlderAgents"]:
        yield "Some agents need an upgrade."
    if not (report["Unknown"] or down or degraded or closed or frozen or broken):
        yield f"No service is down or degraded ({report['TotalServices']} registered)."


def _format_traffic(report: _Json) -> list[str]:
    return [*(f"Split: {each['Summary']}" for each in report.get("Splits", ())), *report.get("OlderAgents", ())]


def _format_rejections(report: _Json) -> Iterator[str]:
    if nodes := report.get("RejectedNodes"):
        yield (
            f"Instances may be missing, because the servers keep rejecting registrations from {format_names(nodes)}. "
            'Run "discovery doctor" there.'
        )


def _format_cluster(cluster: _Json) -> str:
    if cluster["Servers"] is None:
        return f"Leader: {cluster['Leader']}. Server health requires operator:read."
    unhealthy = cluster["UnhealthyServers"]
    total = cluster["Servers"]
    servers = f"{total - len(unhealthy)} of {total}" + (f" (not {format_names(unhealthy)})" if unhealthy else "")
    return f"Leader: {cluster['Leader']}. Healthy servers: {servers}. Failure tolerance: {cluster['FailureTolerance']}."


def _format_cause(service: _Json) -> str:
    check = service["Check"]
    if not check.get("ServiceID"):
        nodes = sorted(service["OnFailedNodes"])
        return f"nodes {format_names(nodes)}" if len(nodes) > 1 else f"node {check['Node']}: {_format_reason(check)}"
    return f"{check['ServiceID']} on {check['Node']}: {_format_reason(check)}"


def _format_reason(check: _Json) -> str:
    if check["CheckID"] == SERF_CHECK_ID:
        return "unreachable"
    line: str = check.get("Output", "").strip().partition("\n")[0].rstrip()
    if len(line) > _MAX_REASON_CHARACTERS:
        return f"{line[:_MAX_REASON_CHARACTERS]}..."
    return line or f'check "{check.get("Name") or check["CheckID"]}"'


def _format_since(item: _Json) -> str:
    """Return the age, such as `5 min`."""
    if not item["Since"]:
        return "-"
    return format_seconds((datetime.now(UTC) - datetime.fromisoformat(item["Since"])).total_seconds())


def _count(number: int, one: str, many: str) -> str:
    return f"{number} {one if number == 1 else many}"


STATUS: Final = Action(
    "status [options] [NAME]",
    "Shows what is down, for how long, and why",
    _show_status,
    (
        *AGENT_FLAGS,
        *(flag for flag in SERVER_FLAGS if flag.name == "datacenter"),
        FORMAT,
        Flag(
            "watch",
            FlagType.BOOL,
            "Keep running and print the status whenever it changes. JSON output has one line per change.",
        ),
    ),
    "A service is down if it has no healthy instances, and degraded if some are critical. The exit code is 2 if a service is "
    "down or a proxy rejects all traffic, 3 if a service is degraded, a node, server or peering is unhealthy, registrations "
    "are rejected, or an external check does not run, and 0 otherwise. "
    "It is 1 if the status is unknown because of an error, because there is no leader, or "
    "because the token cannot read all services and nodes. NAME is a service or any DNS name. With NAME, the command explains "
    "why the agent does not resolve it and how to fix that. The exit code is then 0 if the name resolves, 2 if it does not, and "
    "1 if that is unknown. While a panic threshold keeps unhealthy instances in DNS, it is 3, or 2 if none is healthy. "
    "The output also lists any recorded callers. "
    "Both forms show the holders of exclusive names, overrides, and the splits for which the token has `query:read`. The "
    "critical standbys of a holder are normal. A second healthy instance, a part of a split without a healthy instance, and an "
    "agent that is too old for either feature give the exit code 3. A split that sends traffic nowhere counts as down.",
    examples=("", "web", "green.web.service.consul"),
)
