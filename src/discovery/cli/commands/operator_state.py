"""`operator state`: comparison of the states of the servers, and the repair of one that differs."""

import sys
import time
from typing import Any, Final

from discovery.api_client.client import Client, RequestError
from discovery.base.backoff import Backoff
from discovery.cli.action import Action, Group
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, format_table, print_result
from discovery.cli.values import require_arguments
from discovery.syntax.duration import Duration

_COMPARISON_PATH: Final = "/v1/operator/state/comparison"
_MAX_POLL_SECONDS: Final = 30.0
"""Maximum pause between two comparisons, each of which reads the whole state on all servers."""


def _compare(args: Arguments) -> int:
    with error_context("Error comparing the servers"):
        comparison = create_client(args).put(_COMPARISON_PATH).json()
    servers = comparison["Servers"]
    rows = [[each["Node"], str(each["Voter"]).lower(), each["Status"], each["Digest"], _describe(each)] for each in servers]
    table = format_table([["Node", "Voter", "Status", "Digest", "Details"], *rows])
    print_result(args, f"Raft index: {comparison['RaftIndex']}\n\n{table}", comparison)
    if differing := [each["Node"] for each in servers if each["Status"] == "differs"]:
        print(advise_repair(differing, has_majority=comparison["HasMajority"]), file=sys.stderr)
    return 0 if all(each["Status"] == "agrees" for each in servers) else 2


def advise_repair(names: list[str], *, has_majority: bool) -> str:
    """Return what an operator should do about the servers that differ."""
    if not has_majority:
        return "No majority of voters has matching data. Start all servers and retry, or see docs/operations/troubleshooting.md."
    return (
        f'Run "discovery operator state repair {names[0]}". Data that exists only on that server will be lost, '
        'so first run "discovery snapshot save -stale" against it.'
    )


def _describe(server: dict[str, Any]) -> str:
    return f"in {', '.join(server['Tables'])}" if server["Tables"] else str(server["Reason"])


def _repair(args: Arguments) -> None:
    require_arguments(1, args.positional, "Missing SERVER argument: the node name or the ID of the server that differs")
    client = create_client(args)
    with error_context("Error repairing the server"):
        server = client.put("/v1/operator/state/repair", params={"node": args.positional[0]}).json()
    print(
        f"Server {server['Node']} is moving its files to a differing-NUMBER directory and will resync from the leader",
        file=sys.stderr,
    )
    remaining = args.duration("timeout") / 1e9
    backoff = Backoff(first_seconds=2.0, max_seconds=_MAX_POLL_SECONDS)
    while True:
        time.sleep(min(backoff.seconds, max(remaining, 0)))
        remaining -= backoff.advance()
        if not (problem := _find_problem(client, server["ID"])):
            print_result(args, f"Server {server['Node']} matches the majority", server)
            return
        if remaining <= 0:
            raise CommandError(
                f"Server {server['Node']} is not repaired yet: {problem}. "
                'Check its log, and run "discovery operator state compare" later'
            )


def _find_problem(client: Client, server_id: str) -> str:
    """Return why a server does not agree with the majority, or an empty text."""
    try:
        comparison = client.put(_COMPARISON_PATH).json()
    except RequestError as error:
        # The agent of this command may be the one that restarts.
        return str(error)
    server = next((each for each in comparison["Servers"] if each["ID"] == server_id), None)
    if server is None:
        return "it is not in the Raft configuration"
    if server["Status"] != "agrees":
        return f"it differs {_describe(server)}" if server["Tables"] else _describe(server)
    return "" if comparison["HasMajority"] else "too few servers were compared"


STATE: Final = Group(
    "operator state",
    "Compares state across servers and repairs a server that has diverged",
    {
        "compare": Action(
            "operator state compare [options]",
            "Compares the state of all servers at the same index",
            _compare,
            (*SERVER_FLAGS, FORMAT),
            "Each server's result includes its range replicas. The exit code is 2 if a server differs or was not compared.",
        ),
        "repair": Action(
            "operator state repair [options] SERVER",
            "Replaces the state of a server that has diverged from the majority",
            _repair,
            (
                *SERVER_FLAGS,
                FORMAT,
                Flag("timeout", FlagType.DURATION, "Time to wait for the server's state to match.", Duration.from_seconds(600)),
            ),
            "The server restarts, moves its log and snapshots to another directory, and receives the leader's state. Any "
            "data that exists only on this server is lost. The server does not vote until it has the new state. If only a "
            "range replica has diverged, only that replica restarts.",
            examples=("host3",),
        ),
    },
)
