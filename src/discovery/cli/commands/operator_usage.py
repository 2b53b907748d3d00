"""`operator usage`: number of nodes, services and service instances. The headings are Consul's."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from discovery.cli.action import Action, Group
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, format_table, print_result

type _Usage = Mapping[str, Mapping[str, Any]]
"""Counts by datacenter."""


def _show_instances(args: Arguments) -> None:
    if args.flag("billable") and args.flag("connect"):
        raise CommandError("Cannot specify both -billable and -connect flags")
    is_global = args.flag("all-datacenters")
    with error_context("Error fetching usage information"):
        usage = dict(sorted(create_client(args).get("/v1/operator/usage", {"global": is_global}).json()["Usage"].items()))
    sections = []
    if not args.flag("connect"):
        services = [(name, counts["Services"], counts["BillableServiceInstances"]) for name, counts in usage.items()]
        nodes = [(name, counts.get("Nodes", 0)) for name, counts in usage.items()]
        sections += [
            _format_totals(usage),
            _format_section("Billable Services", ("Services", "Service instances"), services, has_sums=is_global),
            _format_section("Nodes", ("Count",), nodes, has_sums=True),
        ]
    if not args.flag("billable"):
        kinds = [(name, *item) for name, counts in usage.items() for item in sorted(counts["ConnectServiceInstances"].items())]
        sections.append(_format_section("Connect Services", ("Type", "Service instances"), kinds, has_sums=is_global))
    print_result(args, "\n\n".join(sections), usage)


def _format_totals(usage: _Usage) -> str:
    billable = {name: counts["BillableServiceInstances"] for name, counts in usage.items()}
    lines = [f"{name} Billable Service Instances: {count}" for name, count in billable.items()]
    return "\n".join([f"Billable Service Instances Total: {sum(billable.values())}", *lines])


def _format_section(title: str, columns: Sequence[str], rows: Sequence[Sequence[Any]], *, has_sums: bool) -> str:
    """Return a table with its title.

    The first value of each row is its datacenter. With `has_sums`, the table has a column for the datacenter and a last row with
    the totals. Without `has_sums`, both are left out.
    """
    if has_sums:
        _, *values = zip(*rows, strict=True)
        sums = [sum(column) if isinstance(column[0], int) else "" for column in values]
        table: list[Sequence[Any]] = [("Datacenter", *columns), *rows, ("Total", *sums)]
    else:
        table = [columns, *(row[1:] for row in rows)]
    return f"{title}\n{format_table([str(cell) for cell in row] for row in table)}"


USAGE: Final = Group(
    "operator usage",
    "Shows catalog usage statistics",
    {
        "instances": Action(
            "operator usage instances [options]",
            "Counts nodes, services and service instances",
            _show_instances,
            (
                *SERVER_FLAGS,
                FORMAT,
                Flag("all-datacenters", FlagType.BOOL, "Count across all datacenters."),
                Flag("billable", FlagType.BOOL, "Omit service mesh instances."),
                Flag("connect", FlagType.BOOL, "Show only service mesh instances."),
            ),
            "Billable is Consul's term for all instances except proxies, gateways and servers.",
        )
    },
)
