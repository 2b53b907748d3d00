"""`config`: central config entries, which the servers store."""

import sys
from typing import Any, Final

from discovery.cli.action import Action, Group
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, JSON_FORMAT, format_lines, print_json, print_result
from discovery.cli.values import read_text, read_text_value
from discovery.syntax.field_names import get_key
lazy from discovery.config.sources.read import HCL, SourceText, parse
lazy from discovery.config.sources.tree import ConfigError, to_python

_CAS: Final = Flag("cas", FlagType.BOOL, "Change the entry only if its ModifyIndex equals -modify-index.")
_MODIFY_INDEX: Final = Flag(
    "modify-index", FlagType.UINT, "Expected ModifyIndex for -cas. 0 means the entry must not exist.", needs=("cas",)
)
_KIND: Final = Flag("kind", help="Config entry kind, such as service-defaults.")
_NAME: Final = Flag("name", help="Config entry name.")


def _write(args: Arguments) -> None:
    if len(args.positional) != 1:
        raise CommandError("Must provide exactly one positional argument to specify the config entry to write")
    entry = _read_entry(args.positional[0])
    kind = get_key(entry, "kind")
    if not isinstance(kind, str):
        raise CommandError("Failed to decode config entry input: Payload does not contain a kind/Kind key at the top level")
    name = get_key(entry, "name") or ""
    params = {"cas": str(args.number("modify-index"))} if args.flag("cas") else {}
    with error_context(f"Error writing config entry {kind}/{name}"):
        updated = create_client(args).put("/v1/config", entry, params).json()
    if not updated:
        raise CommandError(f"Config entry not updated: {kind}/{name}")
    print_result(args, f"Config entry written: {kind}/{name}", {"Kind": kind, "Name": name})


def _read_entry(source: str) -> dict[str, Any]:
    text = read_text_value("-") if source == "-" else read_text(source, "Failed to load data: Failed to read file")
    try:
        document = parse(SourceText("stdin" if source == "-" else source, HCL, text))
    except ConfigError as error:
        raise CommandError(f"Failed to decode config entry input: {error}") from None
    for warning in document.warnings:
        print(f"Warning: {warning}", file=sys.stderr)
    entry = to_python(document.root)
    assert isinstance(entry, dict)
    return entry


def _require_kind(args: Arguments) -> str:
    if not args.text("kind"):
        raise CommandError("Must specify the -kind parameter")
    return args.text("kind")


def _require_kind_and_name(args: Arguments) -> tuple[str, str]:
    kind = _require_kind(args)
    if not args.text("name"):
        raise CommandError("Must specify the -name parameter")
    return kind, args.text("name")


def _read(args: Arguments) -> None:
    kind, name = _require_kind_and_name(args)
    with error_context(f"Error reading config entry {kind}/{name}"):
        print_json(create_client(args).get(f"/v1/config/{kind}/{name}").json())


def _list(args: Arguments) -> None:
    kind = _require_kind(args)
    with error_context(f'Error listing config entries for kind "{kind}"'):
        params = {"filter": args.text("filter")} if args.text("filter") else {}
        entries: list[dict[str, Any]] = create_client(args).get(f"/v1/config/{kind}", params).json() or []
    print_result(args, format_lines(entry["Name"] for entry in entries), entries)


def _delete(args: Arguments) -> None:
    kind, name = _require_kind_and_name(args)
    params = {"cas": str(args.number("modify-index"))} if args.flag("cas") else {}
    with error_context(f"Error deleting config entry {kind}/{name}"):
        updated = create_client(args).delete(f"/v1/config/{kind}/{name}", params=params).json()
    if updated is False:
        raise CommandError(f"Config entry not deleted: {kind}/{name}")
    print_result(args, f"Config entry deleted: {kind}/{name}", {"Kind": kind, "Name": name})


CONFIG: Final = Group(
    "config",
    "Manages central config entries",
    {
        "write": Action(
            "config write [options] FILE",
            "Creates or replaces a config entry",
            _write,
            (*SERVER_FLAGS, FORMAT, _CAS, _MODIFY_INDEX),
            "FILE contains HCL or JSON. Use - for stdin.",
            examples=("web.hcl",),
        ),
        "read": Action(
            "config read [options] -kind=KIND -name=NAME",
            "Shows a config entry as JSON",
            _read,
            (*SERVER_FLAGS, JSON_FORMAT, _KIND, _NAME),
            examples=("-kind=service-defaults -name=web",),
        ),
        "list": Action(
            "config list [options] -kind=KIND",
            "Lists config entries of a given kind",
            _list,
            (*SERVER_FLAGS, FORMAT, _KIND, Flag("filter", help="Filter expression that the entries must match.")),
            examples=("-kind=service-defaults",),
        ),
        "delete": Action(
            "config delete [options] -kind=KIND -name=NAME",
            "Deletes a config entry",
            _delete,
            (*SERVER_FLAGS, FORMAT, _KIND, _NAME, _CAS, _MODIFY_INDEX),
            examples=("-kind=service-defaults -name=web",),
        ),
    },
    examples=("config write web.hcl", "config read -kind=service-defaults -name=web", "config list -kind=service-defaults"),
)
