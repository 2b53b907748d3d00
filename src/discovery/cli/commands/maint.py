"""`maint`: maintenance mode, which removes a node or service from DNS and health results."""

from typing import Any, Final

from discovery.api_client.client import Client
from discovery.cli.action import Action
from discovery.cli.callers import warn_of_last_instances
from discovery.cli.client import error_context
from discovery.cli.endpoint import AGENT_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.other_node import NODE_FLAGS, create_node_client, read_node, send_command
from discovery.cli.output import FORMAT, format_lines, is_json, print_json, print_result

_NODE_CHECK: Final = "_node_maintenance"
_SERVICE_CHECK: Final = "_service_maintenance:"


def _run_maint(args: Arguments) -> None:
    if args.flag("enable") and args.flag("disable"):
        raise CommandError("Only one of -enable or -disable may be provided")
    if args.text("reason") and not args.flag("enable"):
        raise CommandError("Reason may only be provided with -enable")
    changes = args.flag("enable") or args.flag("disable")
    if not changes and args.explicit & {"enable", "disable"}:
        raise CommandError("-enable=false and -disable=false change nothing. Use -enable or -disable.")
    if args.text("service") and not changes:
        raise CommandError("Service requires either -enable or -disable")
    client = create_node_client(args)
    if changes:
        _change_maintenance(args, client)
    else:
        _show_status(args, client)


def _change_maintenance(args: Arguments, client: Client) -> None:
    enable = args.flag("enable")
    service = args.text("service")
    params = {"enable": "true", "reason": args.text("reason")} if enable else {"enable": "false"}
    verb = "enabling" if enable else "disabling"
    kind = "service" if service else "node"
    path = f"/v1/agent/service/maintenance/{service}" if service else "/v1/agent/maintenance"
    with error_context(f"Error {verb} {kind} maintenance"):
        if node := args.text("node"):
            action = "enable-maintenance" if enable else "disable-maintenance"
            response = send_command(client, node, action, ServiceID=service, Reason=args.text("reason"))
        else:
            response = client.put(path, params=params)
    target = f' for "{service}"' if service else ""
    text = f"{kind.capitalize()} maintenance is now {'enabled' if enable else 'disabled'}{target}"
    print_result(args, text, {kind.capitalize(): service or True, "Maintenance": enable, "Reason": args.text("reason")})
    if enable:
        warn_of_last_instances(client, response, node, [service] if service else [], names=())


def _read_checks(client: Client, node: str) -> tuple[str, dict[str, Any]]:
    """Return the name of a node and its checks by ID. Without `node`, return those of the agent."""
    if node:
        return node, {check["CheckID"]: check for check in read_node(client, node)["Checks"]}
    with error_context("Error querying Consul agent"):
        return client.describe_agent()["Config"]["NodeName"], client.get("/v1/agent/checks").json()


def _show_status(args: Arguments, client: Client) -> None:
    node, checks = _read_checks(client, args.text("node"))
    reasons = {check_id: check["Notes"] for check_id, check in sorted(checks.items())}
    services = {
        check_id.removeprefix(_SERVICE_CHECK): reason
        for check_id, reason in reasons.items()
        if check_id.startswith(_SERVICE_CHECK)
    }
    if is_json(args):
        print_json({"Node": node, "NodeReason": reasons.get(_NODE_CHECK), "ServiceReasons": services})
        return
    if _NODE_CHECK in reasons:
        print(format_lines(["Node:", f"  Name:   {node}", f"  Reason: {reasons[_NODE_CHECK]}", ""]))
    for service, reason in services.items():
        print(format_lines(["Service:", f"  ID:     {service}", f"  Reason: {reason}", ""]))


MAINT: Final = Action(
    "maint [options]",
    "Enables or disables maintenance mode for a node or service",
    _run_maint,
    (
        *AGENT_FLAGS,
        *NODE_FLAGS,
        FORMAT,
        Flag("enable", FlagType.BOOL, "Enable maintenance mode."),
        Flag("disable", FlagType.BOOL, "Disable maintenance mode."),
        Flag("reason", help="Reason for the maintenance, shown to other users."),
        Flag("service", help="ID of the service. Default: the node and all of its services.", refuses_empty=True),
    ),
    "Without options, it shows the node and the services in maintenance mode. If caller tracking is enabled, -enable warns "
    "when it removes the last healthy instance of a service that is in use.",
    examples=("-enable -reason='New disk'", "-disable"),
)
