"""`services set`: overrides the weight and tags of running instances."""

from typing import Any, Final

from discovery.api_client.client import Client, RequestError, StatusError
from discovery.base.error_kinds import ErrorKind
from discovery.base.error_texts import reports_unknown_field
from discovery.base.identifiers import fold
from discovery.cli.action import Action
from discovery.cli.client import error_context
from discovery.cli.endpoint import AGENT_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.other_node import NODE_FLAGS, create_node_client, send_command
from discovery.cli.output import FORMAT, escape_unprintable, is_json, print_json
from discovery.cli.values import require_arguments
from discovery.model.overrides import OVERRIDE_KEY

from .services_drain import find_instances

_FIELDS: Final = {"weight": "Weight", "add-tag": "AddTags", "remove-tag": "RemoveTags", "reset": "Reset"}


def _set(args: Arguments) -> None:
    require_arguments(1, args.positional, "Missing SERVICE argument: the ID of an instance or the name of a service")
    name = args.positional[0]
    change = {field: args.values[flag] for flag, field in _FIELDS.items() if flag in args.explicit}
    if not change:
        raise CommandError(f'Pass -weight, -add-tag, -remove-tag or -reset. To see the overrides, run "discovery status {name}".')
    client = create_node_client(args)
    node = args.text("node")
    ids = sorted(find_instances(client, node, name))
    done = []
    # An instance whose ID is the service's name could otherwise not be changed alone.
    for service_id in [each for each in ids if fold(each) == fold(name)] or ids:
        with error_context(f'Error setting "{service_id}"'):
            service = _send(client, node, service_id, change)
        override = service["Meta"].get(OVERRIDE_KEY, "")
        done.append({"ID": service_id, "Weights": service["Weights"], "Tags": service["Tags"], "Override": override})
        if not is_json(args):
            state = f"weight {service['Weights']['Passing']}, tags {', '.join(service['Tags']) or '(none)'}"
            print(escape_unprintable(f"{service_id}: {state} ({f'override: {override}' if override else 'no override'})"))
    if is_json(args):
        print_json(done)


def _send(client: Client, node: str, service_id: str, change: dict[str, object]) -> Any:
    """Change an override, and return the instance as its agent now has it. Raises `RequestError`."""
    try:
        if node:
            return send_command(client, node, "override", ServiceID=service_id, Override=change).json()["Service"]
        return client.put(f"/v1/agent/service/override/{service_id}", change).json()
    except StatusError as error:
        # Other agents know neither the route nor the field.
        has_no_route = error.status in (404, 405) and error.kind is not ErrorKind.NOT_REGISTERED
        if has_no_route or reports_unknown_field(error.text, "Override"):
            raise RequestError("This agent runs Consul or a release without overrides", "Upgrade it, and try again.") from None
        raise


SET: Final = Action(
    "services set [options] SERVICE",
    "Overrides the weight and tags of a running instance",
    _set,
    (
        *AGENT_FLAGS,
        *NODE_FLAGS,
        FORMAT,
        Flag("weight", FlagType.INT, "Weight while the instance is passing, from 1 to 65535. It also caps the warning weight."),
        Flag("add-tag", FlagType.LIST, "Tag to add. May be repeated."),
        Flag("remove-tag", FlagType.LIST, "Tag to remove. May be repeated."),
        Flag("reset", FlagType.BOOL, "Discard the earlier overrides, and return to the instance's definition."),
    ),
    "SERVICE is an instance ID, or else the name of a service, which selects all its instances on the node. An override adds to "
    "earlier ones, and also applies to the instance's sidecar. It survives reloads, restarts and repeated registration, and "
    "lasts until you reset it or deregister the instance. `status SERVICE` lists the overrides.",
    examples=("-weight=5 -add-tag=canary web", "-node=app2 -reset web"),
    mixes_flags=True,
)
