"""`event`: user events for the agents of a datacenter."""

from typing import Final

from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import Arguments, Flag
from discovery.cli.output import FORMAT, print_result
from discovery.cli.values import compile_pattern


def _fire_event(args: Arguments) -> None:
    name = args.text("name")
    if not name:
        raise UsageError("Event name must be specified")
    if len(args.positional) > 1:
        raise UsageError("Too many command line arguments.")
    filters = {kind: args.text(kind) for kind in ("node", "service", "tag")}
    for kind, text in filters.items():
        compile_pattern(f"{kind} filter", text)
    if filters["tag"] and not filters["service"]:
        raise CommandError("Cannot provide tag filter without service filter.")
    payload = args.positional[0].encode(errors="surrogateescape") if args.positional else b""
    with error_context("Error firing event"):
        fired = create_client(args).put(f"/v1/event/fire/{name}", payload, filters).json()
    print_result(args, f"Event ID: {fired['ID']}", fired)


EVENT: Final = Action(
    "event [options] -name=NAME [payload]",
    "Fires a user event",
    _fire_event,
    (
        *SERVER_FLAGS,
        FORMAT,
        Flag("name", help="Name of the event."),
        Flag("node", help="Regular expression to filter recipients by node name."),
        Flag("service", help="Regular expression to filter recipients by service."),
        Flag("tag", help="Regular expression to filter recipients by service tag. Requires -service."),
    ),
    examples=("-name=deploy -service=web v2",),
)
