"""Checks of the members and of Raft."""

from functools import partial
from typing import Any, Final

from discovery.api_client.client import RequestError, StatusError
from discovery.base.error_kinds import ErrorKind
from discovery.base.error_texts import reports_closed_port, reports_unreachable_server
from discovery.base.identifiers import split_host_port
from discovery.cli.commands.operator import describe_problems
from discovery.cli.commands.operator_replication import REPLICATION_PATH, advise_consent, has_problem
from discovery.cli.commands.operator_state import advise_repair
from discovery.config.options import Ports
from discovery.daemon.monitors.client_problems import NEW_CLUSTER
from discovery.features.diagnostics.blocking_calls import map_in_parallel
from discovery.features.diagnostics.connections import try_connections
from discovery.model.records import COMMITS_STALLED
from discovery.model.rpc.state_comparison import AGREES, DIFFERS, UNKNOWN
from discovery.model.server_members import PROBLEMS_TAG, SYNC_REJECTED, is_read_replica
from discovery.telemetry.process_memory import LOW_MEMORY_PROBLEM

from .agent import NEW_CLUSTER_ACTION
from .findings import SUBJECTS, Finding, Findings, Level, format_names
from .gossip import read_ack
from .ports import has_closed_port
from .ranges import check_ranges
from .services import FIND_REJECTION
from .target import Target, read_if_supported

_CHECK_JOIN: Final = (
    "Start the servers. Check that retry_join lists them, and that all agents have the same encrypt and datacenter."
)


def check_members(target: Target) -> Findings:
    if not target.description:
        return
    hidden = int(target.description["Stats"]["serf_lan"]["members"]) - len(target.members)
    is_filtered = hidden > 0 and target.has_acls
    if failed := [member.name for member in target.members if member.status == "failed"]:
        action = (
            'Start them or fix their network. If one is gone for good, remove it with "discovery force-leave NAME". '
            "Its services and sessions will be lost."
        )
        yield Finding(Level.WARNING, f"Failed members: {format_names(failed)}.", action, is_symptom=True, is_failure=True)
    yield from _check_releases(target)
    if is_filtered:
        yield Finding(Level.SKIPPED, f"The token cannot read {hidden} of the members.", "It needs node:read.")
    elif servers := target.list_servers():
        alive = sum(member.status == "alive" for member in target.members)
        yield Finding(Level.OK, f"Members alive: {alive} (servers: {len(servers)}).")
        if replicas := [server.name for server in servers if is_read_replica(server.tags)]:
            yield Finding(Level.OK, f"Read replicas: {format_names(replicas)}.")
    else:
        yield Finding(Level.ERROR, "The agent does not know of any running server.", _CHECK_JOIN, is_symptom=True)


def _check_releases(target: Target) -> Findings:
    names: dict[str, list[str]] = {}
    for member in target.members:
        if member.status == "alive":
            names.setdefault(member.build or "unknown", []).append(member.name)
    if len(names) > 1:
        releases = "; ".join(f"{build} on {format_names(names[build])}" for build in sorted(names))
        action = "Finish the upgrade (docs/operations/upgrade.md) or the migration. A bare version number means Consul."
        yield Finding(Level.WARNING, f"The members run different versions: {releases}.", action)


def check_servers(target: Target) -> Findings:
    """Ask each server itself, because the leader cannot know why a server is silent, and there may be no leader."""
    servers = target.list_servers()
    if target.description and not servers:
        yield Finding(Level.SKIPPED, "No running server is known.")
    for server, ack in zip(servers, map_in_parallel(partial(read_ack, target), servers), strict=True):
        if ack is None:
            action = "" if target.options else "Pass the agent's options, such as -config-dir."
            yield Finding(Level.SKIPPED, f"Cannot check the disk and the Raft log of {SUBJECTS}.", action, server.name)
        elif ack.problem == LOW_MEMORY_PROBLEM:
            action = "Run this command on that server to see the largest consumers. Then delete data, or add memory."
            yield Finding(Level.ERROR, f"Server {SUBJECTS}: {ack.problem}.", action, server.name)
        elif ack.problem:
            action = 'Check the disk and the log there, and see "A server is lagging" in docs/operations/troubleshooting.md.'
            yield Finding(Level.ERROR, f"Server {SUBJECTS}: {ack.problem}.", action, server.name)
        else:
            yield Finding(Level.OK, f"No disk or Raft log problems on {SUBJECTS}.", subject=server.name)


def check_clients(target: Target) -> Findings:
    announcers = [each for each in target.members if each.status == "alive" and each.tags.get(PROBLEMS_TAG)]
    for member in announcers:
        problems = member.tags[PROBLEMS_TAG].split()
        if NEW_CLUSTER in problems and not target.has_new_cluster:
            text = f"These clients distrust the servers as a new cluster, and keep their last DNS answers: {SUBJECTS}."
            yield Finding(Level.WARNING, text, f"Check that data is missing. {NEW_CLUSTER_ACTION}", member.name, is_failure=True)
            continue
        if SYNC_REJECTED in problems:
            text = f"The servers keep rejecting the node, a service or a check of these agents: {SUBJECTS}."
            action = f"Instances may be missing from the catalog. Run this command there. {FIND_REJECTION}"
            yield Finding(Level.WARNING, text, action, member.name, is_symptom=True, is_failure=True)
        if others := " ".join(each for each in problems if each != SYNC_REJECTED):
            text = f"These clients report persistent problems ({others}): {SUBJECTS}."
            yield Finding(Level.WARNING, text, "Run this command there.", member.name, is_symptom=True, is_failure=True)
    if target.members and not announcers:
        yield Finding(Level.OK, "No clients report persistent problems.")


def check_raft(target: Target) -> Findings:
    if not target.is_responding:
        return
    try:
        leader = target.client.get("/v1/status/leader").json()
    except RequestError as error:
        action = "Check that the servers are running and that their TLS settings match this agent's."
        yield Finding(Level.ERROR, f"The agent gets no response from a server: {error}", action, is_symptom=True)
        return
    if leader:
        yield Finding(Level.OK, f"The leader is {leader}.")
        yield from _check_commits(target)
        yield from _check_health(target.client.get("/v1/operator/autopilot/health", accept=(200, 429)).json())
        yield from _check_states(target)
        yield from _check_replication(target)
        yield from check_ranges(target.client)
    else:
        yield _explain_missing_leader(target)


def _check_commits(target: Target) -> Findings:
    action = "Check the followers' disks and logs, and run this command on each server. If all are healthy, restart the leader."
    try:
        servers = target.client.get("/v1/operator/raft/configuration").json()["Servers"]
    except StatusError as error:
        if error.kind is not ErrorKind.NO_LEADER:
            raise
        # A leader executes no request until it has committed an entry of its own term.
        yield Finding(Level.ERROR, f"The leader is not processing requests: {error.text}.", action)
        return
    for server in servers:
        if server.get("Progress", "").startswith(COMMITS_STALLED):
            yield Finding(Level.ERROR, f"Writes have stopped at the leader {server['Node']}: {server['Progress']}.", action)


def _check_health(health: dict[str, Any]) -> Findings:
    servers = health["Servers"] or []
    for problem in describe_problems(health):
        yield Finding(Level.ERROR, problem, "Check that server's log, and see docs/operations/troubleshooting.md.")
    for server in servers:
        if not (server["Healthy"] or server.get("Problem")):
            # Like Consul, the API reports a missing contact as a negative duration.
            state = f"last contact {server['LastContact']}, log index {server['LastIndex']}"
            state = "no contact with the leader" if server["LastContact"].startswith("-") else state
            action = "Run this command on that server." if server["SerfStatus"] == "alive" else "Start it, or fix its network."
            text = f"Server {server['Name']} is unhealthy: {server['SerfStatus']} in gossip, {state}."
            yield Finding(Level.WARNING, text, action, is_symptom=True, is_failure=True)
    if health["FailureTolerance"] > 0:
        voters = sum(server["Voter"] for server in servers)
        kind = "servers" if voters == len(servers) else "voters"
        yield Finding(Level.OK, f"Failure tolerance: {health['FailureTolerance']} of {voters} {kind}.")
    elif servers:
        note = "" if all(server["Voter"] for server in servers) else " Non-voters do not count."
        yield Finding(Level.WARNING, "The cluster cannot tolerate a server failure.", f"Run three or five healthy servers.{note}")


def _check_replication(target: Target) -> Findings:
    if not (report := read_if_supported(target.client, REPLICATION_PATH)):
        return
    primary = report["PrimaryDatacenter"]
    if report["IsPrimaryReplaced"]:
        text = f"The primary datacenter {primary} is a different or empty cluster. This datacenter keeps its copies."
        yield Finding(Level.ERROR, text, advise_consent(primary))
        return
    lag = max((each["LagSeconds"] for each in report["Replications"] if has_problem(each)), default=0)
    for each in report["Replications"]:
        if has_problem(each):
            text = f"Replication from {primary} is up to {lag} s behind for {SUBJECTS}: {each['Error'] or 'no reply'}."
            action = f"Check the connection to {primary}, and acl.tokens.replication (docs/operations/troubleshooting.md)."
            yield Finding(Level.WARNING, text, action, each["Kind"], is_failure=True)
        else:
            yield Finding(Level.OK, f"Replication from {primary} works for {SUBJECTS}.", subject=each["Kind"])


def _check_states(target: Target) -> Findings:
    """Report the leader's last comparison. A new one would need `operator:write`."""
    if not (comparison := read_if_supported(target.client, "/v1/operator/state/comparison")):
        return
    names = {
        status: [each["Node"] for each in comparison["Servers"] if each["Status"] == status]
        for status in (AGREES, DIFFERS, UNKNOWN)
    }
    if differing := names[DIFFERS]:
        text = f"The data on {format_names(differing)} differed from the other servers at {comparison['Time']}."
        yield Finding(Level.ERROR, text, advise_repair(differing, has_majority=comparison["HasMajority"]))
    elif len(names[AGREES]) > 1:
        yield Finding(Level.OK, f"{format_names(names[AGREES])} had the same data at {comparison['Time']}.")
    if unknown := names[UNKNOWN]:
        action = 'Run "discovery operator state compare" to retry and see the reason.'
        yield Finding(Level.SKIPPED, f"The data on {format_names(unknown)} was not compared.", action)


def _explain_missing_leader(target: Target) -> Finding:
    reason = target.read_leader_error()
    text = "The cluster has no leader." + (f' A request fails with "{reason}".' if reason else "")
    if reports_closed_port(reason) or has_closed_port(target):
        return Finding(Level.ERROR, text, "Open the server port in each server's firewall.", is_symptom=True)
    peers: list[str] = target.client.get("/v1/status/peers").json() or []
    if not peers:
        action = f"{_CHECK_JOIN} Check bootstrap_expect."
        if reports_unreachable_server(reason):
            action = "Start the server that cannot be reached. If it is running, open that TCP port in its firewall."
        return Finding(Level.ERROR, f"{text} The servers have not formed a cluster.", action)
    errors = try_connections(split_host_port(peer, Ports().server) for peer in peers)
    if missing := [peer for peer, error in zip(peers, errors, strict=True) if error]:
        return Finding(
            Level.ERROR,
            f"{text} This host can reach {len(peers) - len(missing)} of {len(peers)} servers, but not {format_names(missing)}.",
            "Start these servers or fix their network: an election needs a quorum. "
            'If a majority is permanently lost, see "discovery operator recover -help". Recovery may lose writes.',
        )
    action = "Wait a few seconds for an election. Then run this command on each server to check certificates, disks and ports."
    return Finding(Level.ERROR, f"{text} All servers accept connections.", action)
