"""`services drain`: removes instances from health results and DNS first, and deregisters them later."""

import time
from collections.abc import Sequence
from typing import Any, Final

from discovery.api_client.client import Client
from discovery.base.identifiers import fold
from discovery.cli.action import Action
from discovery.cli.callers import warn_of_last_instances
from discovery.cli.client import error_context
from discovery.cli.endpoint import AGENT_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.other_node import NODE_FLAGS, create_node_client, read_node, send_command
from discovery.cli.output import FORMAT, format_lines, is_json, print_json
from discovery.cli.values import require_arguments
from discovery.syntax.duration import Duration

_POLL_SECONDS: Final = 0.25


def _drain(args: Arguments) -> None:
    require_arguments(1, args.positional, "Missing SERVICE argument: the name of a service or the ID of an instance")
    client = create_node_client(args)
    wait = args.duration("wait")
    node = args.text("node")
    reason = args.text("reason")
    names = find_instances(client, node, args.positional[0])
    ids = sorted(names)
    for service_id in ids:
        with error_context(f'Error draining "{service_id}"'):
            if node:
                response = send_command(client, node, "drain", ServiceID=service_id, Wait=f"{wait}", Reason=reason)
            else:
                response = client.put(f"/v1/agent/service/drain/{service_id}", params={"wait": f"{wait}", "reason": reason})
        if not is_json(args):
            print(f"Draining: {service_id} (deregistered in {wait})", flush=True)
    warn_of_last_instances(client, response, node, ids, names.values())
    if not args.flag("detach"):
        _wait_until_deregistered(client, node, ids)
    if is_json(args):
        print_json([{"ID": service_id, "Deregistered": not args.flag("detach")} for service_id in ids])
    elif not args.flag("detach"):
        print(format_lines(f"Deregistered service: {service_id}" for service_id in ids))


def _read_services(client: Client, node: str) -> Any:
    """Return the services of a node by ID. Without `node`, return those of the agent."""
    if node:
        return {service["ID"]: service for service in read_node(client, node)["Services"]}
    with error_context("Error reading the agent's services"):
        return client.get("/v1/agent/services").json()


def find_instances(client: Client, node: str, name: str) -> dict[str, str]:
    """Find the agent's instances of a service, or the one instance with this ID. Return the name of the service for each ID.

    Raises `CommandError` if there is none.
    """
    names = {service_id: service["Service"] for service_id, service in _read_services(client, node).items()}
    found = {service_id: service for service_id, service in names.items() if fold(name) in (fold(service), fold(service_id))}
    if not found:
        raise CommandError(f'The agent has no service "{name}"')
    return found


def _wait_until_deregistered(client: Client, node: str, ids: Sequence[str]) -> None:
    while True:
        present = _read_services(client, node)
        if not any(service_id in present for service_id in ids):
            return
        time.sleep(_POLL_SECONDS)


DRAIN: Final = Action(
    "services drain [options] SERVICE",
    "Removes a local service from health results and DNS, then deregisters it after a delay",
    _drain,
    (
        *AGENT_FLAGS,
        *NODE_FLAGS,
        FORMAT,
        Flag(
            "wait",
            FlagType.DURATION,
            "Time to let existing clients finish before the service is deregistered.",
            Duration.from_seconds(30),
        ),
        Flag("reason", help="Reason for the drain, shown to other users."),
        Flag("detach", FlagType.BOOL, "Return immediately. The agent finishes the drain either way."),
    ),
    "To cancel the drain, take the service out of maintenance mode with `maint -disable`. If caller tracking is enabled, the "
    "command warns when it removes the last healthy instance of a service that is in use.",
    examples=("web",),
    mixes_flags=True,
)
