"""`intention`: intentions, which allow or deny connections between services."""

import datetime
import sys
from collections.abc import Sequence
from typing import Any, Final

from discovery.api_client.client import Client
from discovery.cli.action import Action, Group
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, escape_unprintable, format_lines, format_table, is_json, print_json, print_result
from discovery.cli.values import read_file
from discovery.syntax.field_names import match_names
from discovery.syntax.go_text import format_fields
from discovery.syntax.user_files import decode_json

_PATH: Final = "/v1/connect/intentions"
_NAMESPACE: Final = "default/"
_PEER_PREFIX: Final = "peer:"
_GAP: Final = 2
_CHECK_FAILED_EXIT_CODE: Final = 2
_NO_INTENTIONS_EXIT_CODE: Final = 2


def _format_intention(intention: dict[str, Any]) -> str:
    return f"{_format_source(intention)} => {intention['DestinationName']} ({_format_action(intention)})"


def _format_source(intention: dict[str, Any]) -> str:
    """Return the name of the source. That of a cluster peer's service has the form that `intention get` accepts."""
    prefix = f"{_PEER_PREFIX}{intention['SourcePeer']}/" if intention.get("SourcePeer") else ""
    return f"{prefix}{intention['SourceName']}"


def _format_action(intention: dict[str, Any]) -> str:
    count = len(intention.get("Permissions") or ())
    return intention.get("Action") or f"{count} permission{'' if count == 1 else 's'}"


def _locate(intention_id: str, names: Sequence[str]) -> tuple[str, dict[str, str]]:
    """Return the path and the parameters of an intention. Source and destination in `names` select one without an ID."""
    if intention_id or len(names) != 2:
        return f"{_PATH}/{intention_id}", {}
    return f"{_PATH}/exact", {"source": names[0], "destination": names[1]}


def _find_id(client: Client, arguments: Sequence[str], error_text: str) -> str:
    """Return the ID of an intention. The arguments are either the ID, or source and destination."""
    if len(arguments) not in (1, 2):
        raise CommandError("Error: command requires exactly 1 or 2 arguments")
    if len(arguments) == 1:
        return arguments[0]
    source, destination = (argument.removeprefix(_NAMESPACE) for argument in arguments)
    found = _find_by_names(client, source, destination)
    if found is None:
        raise CommandError(f'{error_text}: Intention with source "{source}" and destination "{destination}" not found.')
    return found


def _find_by_names(client: Client, source: str, destination: str) -> str | None:
    with error_context("Error"):
        intentions: list[dict[str, Any]] = client.get(_PATH).json() or []
    ids = [one.get("ID", "") for one in intentions if (_format_source(one), one["DestinationName"]) == (source, destination)]
    return ids[0] if ids else None


def _refuse_peer(source: str) -> None:
    if source.startswith(_PEER_PREFIX):
        raise CommandError(
            "Error: a source in a cluster peer can only be changed in a service-intentions entry; use config write"
        )


def _refuse_negated_default(args: Arguments, default: str, other: str) -> None:
    if default in args.explicit and not args.flag(default) and not args.flag(other):
        raise CommandError(f"-{default}=false selects nothing. Use -{other}.")


# --- Create ---------------------------------------------------------------------------------------------------------


def _create(args: Arguments) -> None:
    if args.flag("allow") and args.flag("deny"):
        raise CommandError("Only one of -allow or -deny may be specified.")
    _refuse_negated_default(args, "allow", "deny")
    if args.flag("file") and not args.positional:
        raise CommandError("Error: -file requires at least one file")
    intentions = [_read_intention(name) for name in args.positional] if args.flag("file") else [_parse_arguments(args)]
    client = create_client(args)
    written = []
    for intention in intentions:
        existing_id = (
            _find_by_names(client, intention["SourceName"], intention["DestinationName"]) if args.flag("replace") else None
        )
        if existing_id is not None:
            with error_context(f'Error replacing intention with source "{_format_intention(intention)}"'):
                path, params = _locate(existing_id, (intention["SourceName"], intention["DestinationName"]))
                client.put(path, intention, params)
            written.append({"ID": existing_id, **intention})
            continue
        with error_context(f'Error creating intention "{_format_intention(intention)}"'):
            created = client.post(_PATH, intention).json()
        written.append({**created, **intention})
        if not is_json(args):
            print(f"Created: {_format_intention(intention)}")
    if is_json(args):
        print_json(written)


def _parse_arguments(args: Arguments) -> dict[str, Any]:
    if len(args.positional) != 2:
        raise CommandError("Error: Must specify two arguments: source and destination")
    source, destination = (name.removeprefix(_NAMESPACE) for name in args.positional)
    _refuse_peer(source)
    action = "deny" if args.flag("deny") else "allow"
    intention = {"SourceName": source, "DestinationName": destination, "SourceType": "consul", "Action": action}
    return {**intention, **({"Meta": args.pairs("meta")} if args.pairs("meta") else {})}


def _read_intention(name: str) -> dict[str, Any]:
    intention = decode_json(name, read_file(name, "Error"))
    required = ("SourceName", "DestinationName", "Action")
    intention = match_names(intention, required) if isinstance(intention, dict) else {}
    if not all(isinstance(intention.get(field), str) for field in required):
        raise CommandError(f"Error: {name}: expected an object with SourceName, DestinationName and Action")
    return intention


# --- Check and match ------------------------------------------------------------------------------------------------


def _check(args: Arguments) -> int:
    if len(args.positional) != 2:
        raise CommandError("Error: command requires exactly two arguments: src and dst", _CHECK_FAILED_EXIT_CODE)
    params = {"source": args.positional[0], "destination": args.positional[1], "source-type": "consul"}
    with error_context("Error checking the connection", _CHECK_FAILED_EXIT_CODE):
        response = create_client(args).get(f"{_PATH}/check", params).json()
    print_result(args, "Allowed" if response["Allowed"] else "Denied", response)
    return 0 if response["Allowed"] else 1


def _match(args: Arguments) -> None:
    if args.flag("source") and args.flag("destination"):
        raise CommandError("Error: only one of -source or -destination may be specified")
    _refuse_negated_default(args, "destination", "source")
    if len(args.positional) != 1:
        raise CommandError("Error: command requires exactly one argument: src or dst")
    name = args.positional[0]
    params = {"by": "source" if args.flag("source") else "destination", "name": name}
    with error_context("Error matching the connection"):
        matches: list[dict[str, Any]] = create_client(args).get(f"{_PATH}/match", params).json().get(name) or []
    print_result(args, format_lines(map(_format_intention, matches)), matches)


# --- Get, list and delete -------------------------------------------------------------------------------------------


def _get(args: Arguments) -> None:
    client = create_client(args)
    intention_id = _find_id(client, args.positional, "Error")
    with error_context("Error reading the intention"):
        intention: dict[str, Any] = client.get(*_locate(intention_id, args.positional)).json()
    rows = [
        ("Source:", _format_source(intention)),
        ("Destination:", intention["DestinationName"]),
        ("Action:", _format_action(intention)),
    ]
    rows += [(f"{field}:", intention[field]) for field in ("ID", "Description") if intention.get(field)]
    rows += [(f"Meta[{key}]:", value) for key, value in sorted((intention.get("Meta") or {}).items())]
    if intention.get("CreatedAt"):
        rows.append(("Created At:", _format_local_time(intention["CreatedAt"])))
    print_result(args, format_fields(((label, escape_unprintable(value)) for label, value in rows), _GAP), intention)


def _format_local_time(text: str) -> str:
    """Return the time in the format of RFC 850 and the time zone of this machine."""
    return datetime.datetime.fromisoformat(text).astimezone().strftime("%A, %d-%b-%y %H:%M:%S %Z")


def _list(args: Arguments) -> int:
    with error_context("Error listing intentions"):
        intentions: list[dict[str, Any]] = create_client(args).get(_PATH).json() or []
    if not intentions and not is_json(args):
        print("There are no intentions.", file=sys.stderr)
        return _NO_INTENTIONS_EXIT_CODE
    columns = ("ID", "SourceName", "Action", "DestinationName", "Precedence")
    shown = ({**intention, "SourceName": _format_source(intention)} for intention in intentions)
    rows = [[str(intention.get(name, "")) for name in columns] for intention in shown]
    print_result(args, format_table([[name.removesuffix("Name") for name in columns], *rows]), intentions)
    return 0


def _delete(args: Arguments) -> None:
    client = create_client(args)
    intention_id = _find_id(client, args.positional, "Error")
    _refuse_peer(args.positional[0])
    with error_context("Error deleting the intention"):
        path, params = _locate(intention_id, args.positional)
        client.delete(path, params=params)
    print_result(args, "Intention deleted.", {"ID": intention_id})


INTENTION: Final = Group(
    "intention",
    "Manages intentions, which allow or deny connections between services",
    {
        "create": Action(
            "intention create [options] SRC DST",
            "Creates an intention",
            _create,
            (
                *SERVER_FLAGS,
                FORMAT,
                Flag("allow", FlagType.BOOL, "Allow connections from SRC to DST. This is the default."),
                Flag("deny", FlagType.BOOL, "Deny connections from SRC to DST."),
                Flag(
                    "file",
                    FlagType.BOOL,
                    "Treat the arguments as JSON files, each containing one intention.",
                    excludes=("allow", "deny", "meta"),
                ),
                Flag("meta", FlagType.PAIRS, "Metadata to set on the intention. May be repeated."),
                Flag("replace", FlagType.BOOL, "Replace an existing intention with the same source and destination."),
            ),
            examples=("web db", "-deny '*' db"),
        ),
        "check": Action(
            "intention check [options] SRC DST",
            "Checks whether SRC may connect to DST",
            _check,
            (*SERVER_FLAGS, FORMAT),
            "The exit code is 0 if the connection is allowed, 1 if it is denied, and 2 on error.",
            examples=("web db",),
        ),
        "match": Action(
            "intention match [options] SRC|DST",
            "Lists the intentions that apply to a service, in order of precedence",
            _match,
            (
                *SERVER_FLAGS,
                FORMAT,
                Flag("source", FlagType.BOOL, "Match intentions with this service as the source."),
                Flag("destination", FlagType.BOOL, "Match intentions with this service as the destination. This is the default."),
            ),
            examples=("db",),
        ),
        "get": Action(
            "intention get [options] SRC DST | ID", "Shows an intention", _get, (*SERVER_FLAGS, FORMAT), examples=("web db",)
        ),
        "list": Action("intention list [options]", "Lists all intentions", _list, (*SERVER_FLAGS, FORMAT)),
        "delete": Action(
            "intention delete [options] SRC DST | ID",
            "Deletes an intention",
            _delete,
            (*SERVER_FLAGS, FORMAT),
            examples=("web db",),
        ),
    },
    examples=("intention create web db", "intention check web db", "intention match db"),
)
