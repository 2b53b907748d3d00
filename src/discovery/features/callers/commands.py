"""`callers`: who uses a service, what a node uses, and which services or names are left over."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from discovery.api_client import callers
from discovery.api_client.callers import Json
from discovery.api_client.client import Client, RequestError
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import AGENT_FLAGS, SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, escape_unprintable, format_table, print_result

_MAX_LISTED_SOURCES: Final = 20
_CATALOG_SECONDS: Final = 2.0


def _show_callers(args: Arguments) -> None:
    if len(args.positional) > 1:
        raise CommandError(f"Too many arguments (expected 0 or 1, got {len(args.positional)})")
    if "" in args.positional:
        raise CommandError("The service name is empty")
    question: dict[str, str | bool] = {
        "service": "".join(args.positional),
        "node": args.text("node"),
        "unused": args.flag("unused"),
        "missing": args.flag("missing"),
    }
    if sum(map(bool, question.values())) > 1:
        raise CommandError("Only one of SERVICE, -node, -unused or -missing may be provided")
    # The answer itself says what the token hides.
    client = create_client(args)._replace(empty_results=None)
    with error_context("Error reading the callers"):
        answer = client.get(callers.PATH, {**question, "since": args.text("since")}).json()
    name = "".join(args.positional) or args.text("node")
    if name and not answer["Callers"] and not answer["Hidden"]:
        _check_registered(client, "service" if args.positional else "node", name)
    parts = [_format_findings(args, answer), escape_unprintable(callers.describe_coverage(answer)), _format_missing(answer)]
    print_result(args, "\n\n".join(filter(None, parts)), answer)


def _check_registered(client: Client, kind: str, name: str) -> None:
    """Raise `CommandError` if the catalog does not have a service or node, because a typo looks like an unused name."""
    is_dns_name = kind == "service" and "." in name
    path = "internal/ui/dns-status" if is_dns_name else f"catalog/{kind}"
    with suppress(RequestError):
        found = client._replace(timeout_seconds=_CATALOG_SECONDS).get(f"/v1/{path}/{name}", {"stale": True}).json()
        if not (found["Instances"] if is_dns_name else found):
            advice = f'Check the name with "discovery catalog {kind}s".'
            if kind == "service":
                advice += " For a prepared query, pass NAME.query.consul."
            raise CommandError(
                f"No lookups were recorded, and the catalog has no {kind} {escape_unprintable(name)} that your token can read. "
                f"{advice}"
            )


def _format_findings(args: Arguments, answer: Json) -> str:
    if answer["Callers"]:
        rows = sorted(callers.sort_by_last_use(answer["Callers"]), key=lambda caller: caller["Service"])
        return _format_columns([_describe_row(caller, answer) for caller in rows])
    lists = {
        "No lookups were recorded for these services:": answer["Unused"],
        "It is unknown whether these services are used, because some lookups are not recorded:": answer.get("Unknown"),
    }
    if parts := ["\n  ".join([title, *map(escape_unprintable, names)]) for title, names in lists.items() if names]:
        return "\n\n".join(parts)
    start = "As far as your token can see, no" if answer["Hidden"] else "No"
    if args.flag("unused"):
        return "All services that your token can read are in use." if answer["Hidden"] else "All services are in use."
    if args.flag("missing"):
        return f"{start} lookups were recorded for names with no instances."
    subject = f" from {args.text('node')}" if args.text("node") else "".join(f" of {name}" for name in args.positional)
    return escape_unprintable(f"{start} lookups{subject} were recorded.")


def _describe_row(caller: Json, answer: Json) -> dict[str, str]:
    datacenter = f" in {caller['Datacenter']}" if caller["Datacenter"] != caller["NodeDatacenter"] else ""
    place = f" of peer {caller['Peer']}" if caller["Peer"] else datacenter
    description = f" ({caller['TokenDescription']})" if caller["TokenDescription"] else ""
    return {
        "Service": caller["Service"] + place,
        "Caller": callers.name_caller(caller),
        "Agent": caller["Node"] if caller["Address"] else "",
        "Via": f"{caller['Via']} {caller['Detail']}".rstrip(),
        "Tag": caller["Tag"],
        "Lookups": str(caller["Count"]),
        "Last": callers.format_last_use(caller, answer),
        "Token": caller["AccessorID"] + description,
    }


def _format_missing(answer: Json) -> str:
    if callers.has_only_gaps(answer):
        return "-format=json lists the gaps."
    rows = [
        {
            "Lacking": callers.name_missing_source(missing),
            "Datacenter": missing["Datacenter"],
            "From": missing["From"],
            "To": missing["To"],
            "Reason": callers.explain_missing_source(missing),
        }
        for missing in answer["Lacking"]
    ]
    if (further := len(rows) - _MAX_LISTED_SOURCES) > 0:
        return f"{_format_columns(rows[:_MAX_LISTED_SOURCES])}\n-format=json lists {further} more."
    return _format_columns(rows) if rows else ""


def _format_columns(rows: Sequence[Mapping[str, str]]) -> str:
    """Return a table without the columns that are empty in all rows."""
    titles = [title for title in rows[0] if any(row[title] for row in rows)]
    return format_table([titles, *([row[title] or "-" for title in titles] for row in rows)])


CALLERS: Final = Action(
    "callers [options] [SERVICE]",
    "Shows which nodes look up a service, how, and when",
    _show_callers,
    (
        *AGENT_FLAGS,
        *(flag for flag in SERVER_FLAGS if flag.name == "datacenter"),
        FORMAT,
        Flag("node", help="Show only lookups from this node.", refuses_empty=True),
        Flag("unused", FlagType.BOOL, "List registered services that have not been looked up."),
        Flag("missing", FlagType.BOOL, "Show lookups for names that have no instances."),
        Flag(
            "since",
            help="How far back to look, such as 90m or 30d. Values below 5m are rounded up to 5m. Default: 7d with -unused, "
            "otherwise all recorded data.",
            metavar="age",
            refuses_empty=True,
        ),
    ),
    "Without arguments, it shows all lookups. The output ends with the period covered and any agents whose data is missing. "
    "Behind a forwarding resolver, the resolver's host appears as the caller. A client that caches an address makes no further "
    "lookups. Requires callers { enabled = true } on the agents.",
    examples=("db", "api.service.west.peer.consul", "-node=web1", "-unused", "-missing -since=1h"),
    mixes_flags=True,
)
