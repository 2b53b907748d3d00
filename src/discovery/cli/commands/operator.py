"""`operator`: management of the servers."""

import sys
from collections.abc import Iterable, Mapping
from typing import Any, Final

from discovery.api_client.members import read_members
from discovery.cli.action import Action, Group, LazyCommand
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType, unavailable_flags
from discovery.cli.output import FORMAT, escape_unprintable, format_lines, format_table, print_result
from discovery.syntax.duration import Duration

_AUTOPILOT_PATH: Final = "/v1/operator/autopilot"
_UNHEALTHY_STATUS: Final = 429

# --- Raft -----------------------------------------------------------------------------------------------------------


def _list_peers(args: Arguments) -> None:
    with error_context("Error getting peers: Failed to retrieve raft configuration"):
        configuration = create_client(args).get("/v1/operator/raft/configuration").json()
    rows = [["Node", "ID", "Address", "State", "Voter", "RaftProtocol", "Commit Index", "Trails Leader By"]]
    leader_index = max((server.get("LastIndex", 0) for server in configuration["Servers"] if server["Leader"]), default=0)
    for server in configuration["Servers"]:
        state = "leader" if server["Leader"] else "follower"
        voter = str(server["Voter"]).lower()
        protocol = server["ProtocolVersion"] or "<=1"
        index = server.get("LastIndex", 0)
        lag = max(0, leader_index - index)
        unit = "commit" if lag == 1 else "commits"
        # Only the leader knows the indexes of the others, and Consul 1.8 reports none.
        trails = "-" if server["Leader"] or not leader_index else f"{lag} {unit}"
        rows.append([server["Node"], server["ID"], server["Address"], state, voter, protocol, str(index), trails])
    print_result(args, format_table(rows), configuration)
    for server in configuration["Servers"]:
        if "Progress" in server:
            # Scripts parse the table, so it keeps Consul's columns.
            print(f"{server['Node']} is behind: {server['Progress']}", file=sys.stderr)


def _remove_peer(args: Arguments) -> None:
    address = args.text("address")
    peer_id = args.text("id")
    if not address and not peer_id:
        raise CommandError("Error removing peer: an address or id is required for the peer to remove")
    if address and peer_id:
        raise CommandError("Error removing peer: cannot give both an address and id")
    with error_context("Error removing peer"):
        create_client(args).delete("/v1/operator/raft/peer", params={"address": address, "id": peer_id})
    kind = "address" if address else "id"
    print_result(args, f'Removed peer with {kind} "{address or peer_id}"', {"Address": address, "ID": peer_id})


def _transfer_leader(args: Arguments) -> None:
    with error_context("Error transferring leadership"):
        response = create_client(args).post("/v1/operator/raft/transfer-leader", params={"id": args.text("id")}).json()
    if not response["Success"]:
        raise CommandError("Error transferring leadership: the leader could not transfer its leadership")
    print_result(args, "Success", response)


# --- Autopilot ------------------------------------------------------------------------------------------------------

_FIELDS_BY_FLAG: Final[Mapping[str, str]] = {
    "cleanup-dead-servers": "CleanupDeadServers",
    "last-contact-threshold": "LastContactThreshold",
    "max-trailing-logs": "MaxTrailingLogs",
    "min-quorum": "MinQuorum",
    "server-stabilization-time": "ServerStabilizationTime",
    "redundancy-zone-tag": "RedundancyZoneTag",
    "disable-upgrade-migration": "DisableUpgradeMigration",
    "upgrade-version-tag": "UpgradeVersionTag",
}
"""Field of the autopilot configuration that each flag sets, in the order of the output."""

_QUOTED_FIELDS: Final = frozenset({"RedundancyZoneTag", "UpgradeVersionTag"})


def _get_config(args: Arguments) -> None:
    with error_context("Error querying Autopilot configuration"):
        config = create_client(args).get(f"{_AUTOPILOT_PATH}/configuration").json()
    print_result(
        args, "\n".join(f"{name} = {_format_setting(name, config.get(name, ''))}" for name in _FIELDS_BY_FLAG.values()), config
    )


def _format_setting(name: str, value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return f'"{value}"' if name in _QUOTED_FIELDS else str(value)


def _set_config(args: Arguments) -> None:
    client = create_client(args)
    with error_context("Error querying Autopilot configuration"):
        config: dict[str, Any] = client.get(f"{_AUTOPILOT_PATH}/configuration").json()
    changes = {field: _encode_setting(args, flag) for flag, field in _FIELDS_BY_FLAG.items() if flag in args.explicit}
    with error_context("Error setting Autopilot configuration"):
        done = client.put(
            f"{_AUTOPILOT_PATH}/configuration", {**config, **changes}, {"cas": str(config.get("ModifyIndex", 0))}
        ).json()
    if not done:
        raise CommandError("Configuration could not be atomically updated, please try again")
    print_result(args, "Configuration updated!", {**config, **changes})


def _encode_setting(args: Arguments, flag: str) -> object:
    value = args.values[flag]
    return str(value) if isinstance(value, Duration) else value


def _add_builds(args: Arguments, servers: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the servers with `Version` set to the release from their gossip tags.

    A server that is missing from the agent's list of members keeps the version that the API has reported.
    """
    with error_context("Error retrieving members"):
        builds = {member.tags.get("id"): member.build for member in read_members(create_client(args), empty_on=(403,))}
    return [{**server, "Version": builds.get(server["ID"]) or server["Version"]} for server in servers]


def _show_state(args: Arguments) -> None:
    with error_context("Error querying Autopilot state"):
        state: dict[str, Any] = create_client(args).get(f"{_AUTOPILOT_PATH}/state").json()
    lines = [
        f"Healthy:           {str(state['Healthy']).lower()}",
        f"Failure Tolerance: {state['FailureTolerance']}",
        f"Leader:            {state['Leader']}",
        "Voters:",
        *(f"   {voter}" for voter in state["Voters"] or ()),
    ]
    if replicas := state.get("ReadReplicas"):
        lines += ["Read Replicas:", *(f"   {replica}" for replica in replicas)]
    lines.append("Servers:")
    for server in _add_builds(args, (server for _, server in sorted(state["Servers"].items()))):
        lines += [f"   {server['ID']}", *(f"      {label.ljust(13)} {value}" for label, value in _build_server_rows(server))]
    print_result(args, format_lines(lines), state)


def _build_server_rows(server: dict[str, Any]) -> list[tuple[str, object]]:
    fields = {
        "Name": "Name",
        "Address": "Address",
        "Version": "Version",
        "Status": "Status",
        "Node Type": "NodeType",
        "Node Status": "NodeStatus",
        "Healthy": "Healthy",
        "Last Contact": "LastContact",
        "Last Term": "LastTerm",
        "Last Index": "LastIndex",
    }
    values = {label: server.get(field, "") for label, field in fields.items()}
    return [(f"{label}:", str(value).lower() if isinstance(value, bool) else value) for label, value in values.items()]


def describe_problems(health: dict[str, Any]) -> list[str]:
    """Return a sentence for each server that does not keep up with the cluster, with the reason and the time it began.

    `health` is the response of `operator/autopilot/health`.
    """
    return [
        f"Server {server['Name'] or server['Address']} has been lagging since {server['ProblemSince']}: {server['Problem']}."
        for server in health["Servers"] or ()
        if server.get("Problem")
    ]


def _show_health(args: Arguments) -> int:
    with error_context("Error querying Autopilot health"):
        health: dict[str, Any] = create_client(args).get(f"{_AUTOPILOT_PATH}/health", accept=(200, _UNHEALTHY_STATUS)).json()
    rows = [["Node", "ID", "Address", "SerfStatus", "Version", "Leader", "LastContact", "LastIndex", "Healthy", "Voter"]]
    for server in _add_builds(args, health["Servers"] or ()):
        flags = [str(server[name]).lower() for name in ("Leader", "Healthy", "Voter")]
        names = [server["Name"], server["ID"], server["Address"], server["SerfStatus"], server["Version"]]
        rows.append([*names, flags[0], server["LastContact"], str(server["LastIndex"]), *flags[1:]])
    head = f"Healthy: {str(health['Healthy']).lower()}\nFailure Tolerance: {health['FailureTolerance']}\n"
    problems = "".join(f"\n{escape_unprintable(each)}" for each in describe_problems(health))
    print_result(args, f"{head}\n{format_table(rows)}{problems}", health)
    return 0 if health["Healthy"] else 1


_RAFT: Final = Group(
    "operator raft",
    "Manages the Raft peers",
    {
        "list-peers": Action(
            "operator raft list-peers [options]",
            "Lists the Raft peers",
            _list_peers,
            (
                *SERVER_FLAGS,
                FORMAT,
                *unavailable_flags("`operator autopilot state` shows each server's last index", "detailed", type=FlagType.BOOL),
            ),
        ),
        "remove-peer": Action(
            "operator raft remove-peer [options]",
            "Removes a failed server from the Raft peer set",
            _remove_peer,
            (
                *SERVER_FLAGS,
                FORMAT,
                Flag("address", help="Address and port of the server."),
                Flag("id", help="ID of the server."),
            ),
            examples=("-address=10.0.0.3:8300",),
        ),
        "transfer-leader": Action(
            "operator raft transfer-leader [options]",
            "Transfers leadership to another server",
            _transfer_leader,
            (*SERVER_FLAGS, FORMAT, Flag("id", help="ID of the new leader. Default: the current leader selects a server.")),
        ),
    },
)

_AUTOPILOT: Final = Group(
    "operator autopilot",
    "Manages autopilot, which maintains the set of servers automatically",
    {
        "get-config": Action(
            "operator autopilot get-config [options]", "Shows the autopilot configuration", _get_config, (*SERVER_FLAGS, FORMAT)
        ),
        "set-config": Action(
            "operator autopilot set-config [options]",
            "Updates the autopilot configuration",
            _set_config,
            (
                *SERVER_FLAGS,
                FORMAT,
                Flag("cleanup-dead-servers", FlagType.BOOL, "Whether to remove failed servers when new servers replace them."),
                Flag(
                    "last-contact-threshold",
                    FlagType.DURATION,
                    "Maximum time a server can go without contact with the leader before it is considered unhealthy.",
                ),
                Flag(
                    "max-trailing-logs",
                    FlagType.UINT,
                    "Number of log entries a server can trail the leader by before it is considered unhealthy.",
                ),
                Flag("min-quorum", FlagType.UINT, "Minimum number of servers that autopilot keeps."),
                Flag("server-stabilization-time", FlagType.DURATION, "How long a new server must be healthy before it can vote."),
                Flag("redundancy-zone-tag", help="Node metadata key that holds a server's redundancy zone."),
                Flag(
                    "disable-upgrade-migration",
                    FlagType.BOOL,
                    "Whether to disable automatic migration to servers running a newer version.",
                ),
                Flag("upgrade-version-tag", help="Node metadata key that holds a server's version."),
            ),
            examples=("-min-quorum=3",),
        ),
        "state": Action(
            "operator autopilot state [options]", "Shows autopilot's view of the servers", _show_state, (*SERVER_FLAGS, FORMAT)
        ),
        "health": Action(
            "operator autopilot health [options]",
            "Shows the health of each server",
            _show_health,
            (*SERVER_FLAGS, FORMAT),
            "The exit code is 1 if a server is unhealthy.",
        ),
    },
)

OPERATOR: Final = Group(
    "operator",
    "Provides cluster-level tools, such as Raft and autopilot management",
    {
        "raft": _RAFT,
        "autopilot": _AUTOPILOT,
        "state": LazyCommand("operator_state:STATE", "Compares state across servers and repairs a server that has diverged"),
        "replication": LazyCommand(
            "operator_replication:REPLICATION", "Shows and resumes replication from the primary datacenter"
        ),
        "usage": LazyCommand("operator_usage:USAGE", "Shows catalog usage statistics"),
        "recover": LazyCommand(
            "operator_recover:RECOVER",
            "Restores a cluster from the surviving servers after permanent quorum loss",
        ),
    },
    examples=("operator raft list-peers", "operator autopilot get-config"),
)
