"""The `history` commands, which list recorded changes, newest first."""

from itertools import islice
from typing import Final

from discovery.api_client.client import Params
from discovery.cli.action import Action, Group
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import is_json
from discovery.cli.values import require_arguments
from discovery.model.authors import CLAIMANT_KIND, HOLDER_KIND, QUERY_KIND

from .erase import ERASE
from .leak import TokenReport
from .reader import LIST_FLAGS, Reader, Row
from .timeline import count_needed_rows, merge, print_timeline, shorten, with_type

_MISSING_NAME: Final = "Error! Missing NAME argument"
_HEADER: Final = ("Node", "Instance", "Object", "Change", "Output")


def _show_all(args: Arguments) -> None:
    if not args.texts("accessor"):
        _show_changes(args, {}, {})
        return
    reader = Reader(args)
    report = TokenReport(args, reader)
    print_timeline(args, reader, report.changes, _HEADER, _format_change, more_fields=report.to_fields())
    if not is_json(args):
        report.print()


def _show_service(args: Arguments) -> None:
    filters = {"service": _parse_name(args), "service-id": args.text("id"), "node": args.text("node")}
    # Include node checks, because an instance fails when its node does.
    _show_changes(args, filters, {"node-checks": True})


def _show_node(args: Arguments) -> None:
    _show_changes(args, {"node": _parse_name(args)}, {})


def _parse_name(args: Arguments) -> str:
    require_arguments(1, args.positional, _MISSING_NAME)
    if not args.positional[0]:
        raise CommandError(_MISSING_NAME)
    return args.positional[0]


def _show_changes(args: Arguments, filters: Params, check_filters: Params) -> None:
    reader = Reader(args)
    count = count_needed_rows(args)
    tables = [
        with_type("check", reader.read("checks", {**filters, **check_filters}, count)),
        with_type("catalog", reader.read("catalog", filters, count)),
    ]
    if not filters:
        tables.append(with_type("key", reader.read("kv", {"keys": True}, count)))
        tables.append(with_type("object", reader.read_unless_blocked("objects", {}, count)))
    elif filters.get("service") and not (filters["service-id"] or filters["node"]):
        rows = filter(_directs_traffic, reader.read_unless_blocked("objects", {"name": filters["service"]}, count))
        if found := list(islice(rows, count)):
            tables.append(with_type("object", found))
        else:
            reader.ignore_gaps("objects")
    print_timeline(args, reader, merge(*tables), _HEADER, _format_change)


def _directs_traffic(row: Row) -> bool:
    """Return whether an object is a claim to an exclusive name, or a prepared query with a split."""
    return row["Kind"] in (HOLDER_KIND, CLAIMANT_KIND, QUERY_KIND) and bool(row["Source"])


def _show_objects(args: Arguments) -> None:
    reader = Reader(args)
    rows = reader.read("objects", {"kind": args.text("kind"), "name": args.text("name")}, count_needed_rows(args))
    print_timeline(args, reader, with_type("object", rows), ("Object", "Change"), lambda row: (_name_object(row), row["Action"]))


def _name_object(row: Row) -> str:
    return f"{row['Kind']} {row['Source']} => {row['Name']}" if row["Source"] else f"{row['Kind']} {row['Name']}"


def _format_change(row: Row) -> tuple[str, ...]:
    if row["Type"] == "object":
        return "-", "-", _name_object(row), row["Action"], ""
    if row["Type"] == "key":
        return "-", "-", f"key {row['Key']}", row["Action"], ""
    place = row["Node"], row["ServiceID"] or "-"
    if row["Type"] == "catalog":
        override = shorten(f"override: {row['Override']}") if "Override" in row else ""
        return *place, f"{row['Kind']} {row['ServiceName'] or row['Node']}", row["Action"], override
    return *place, f"check {row['CheckID']}", _describe_status(row), shorten(row["Output"].strip())


def _describe_status(row: Row) -> str:
    if not (row["OldStatus"] and row["Status"]):
        return f"{row['Action']} {row['Status']}"
    return f"still {row['Status']}" if row["OldStatus"] == row["Status"] else f"{row['OldStatus']} -> {row['Status']}"


HISTORY: Final = Group(
    "history",
    "Shows past changes to services, nodes and checks",
    {
        "all": Action(
            "history all [options]",
            "Shows changes to all services, nodes, checks, recorded keys and objects",
            _show_all,
            (
                *LIST_FLAGS,
                Flag(
                    "accessor",
                    FlagType.LIST,
                    "Accessor ID of a current or deleted token. Show only changes made by this token or by tokens it created, "
                    "and list the affected items that still exist. May be repeated.",
                    metavar="id",
                    excludes=("until",),
                ),
            ),
            examples=("-since=10m", "-accessor=3b2a1c9e-7d41-4f0a-8c55-e2d6b7a90f13"),
        ),
        "erase": ERASE,
        "node": Action(
            "history node [options] NAME",
            "Shows changes to a node, its services and its checks",
            _show_node,
            LIST_FLAGS,
            examples=("-since=12h db1",),
        ),
        "objects": Action(
            "history objects [options]",
            "Shows changes to config entries, intentions, ACLs and prepared queries",
            _show_objects,
            (
                *LIST_FLAGS,
                Flag(
                    "kind",
                    help="Kind of object to show, such as service-defaults, intention, policy or query. Sessions are shown only "
                    "with -kind=session.",
                    refuses_empty=True,
                ),
                Flag(
                    "name",
                    help="Name of the object to show. Use the destination for an intention, and the accessor ID for a token.",
                    refuses_empty=True,
                ),
            ),
        ),
        "service": Action(
            "history service [options] NAME",
            "Shows changes to a service, its checks and its nodes' checks",
            _show_service,
            (
                *LIST_FLAGS,
                Flag("id", help="ID of the instance to show.", refuses_empty=True),
                Flag("node", help="Show only instances on this node.", refuses_empty=True),
            ),
            examples=("web",),
        ),
    },
    examples=("history service web", "history node -since=12h db1", "history all -since=10m"),
)
