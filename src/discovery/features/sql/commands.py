"""`sql`: queries on the catalog, keys, sessions and members."""

import base64
import csv
import sys
from collections.abc import Iterable
from typing import Final

from discovery.cli.action import Action
from discovery.cli.client import create_client
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import UsageError
from discovery.cli.flags import Arguments, Flag
from discovery.cli.output import escape_unprintable, format_table, is_json, print_json
from discovery.cli.values import read_value

from .query import run_query
from .query_tables import Source, Value, describe_tables


def _query(args: Arguments) -> None:
    if len(args.positional) != 1 or not args.positional[0].strip():
        raise UsageError('Expected one statement in quotes after the options, such as "SELECT * FROM nodes".')
    statement = read_value(args.positional[0]).decode(errors="surrogateescape")
    result = run_query(statement, Source(create_client(args), args.text("kv-prefix")))
    rows = [[base64.b64encode(value).decode() if isinstance(value, bytes) else value for value in row] for row in result.rows]
    if is_json(args):
        names = _make_unique(result.columns)
        print_json([dict(zip(names, row, strict=True)) for row in rows])
    elif args.text("format") == "csv":
        csv.writer(sys.stdout, lineterminator="\n").writerows([result.columns, *rows])
    else:
        print(format_table([_format_cells(result.columns), *map(_format_cells, rows)]))


def _format_cells(row: Iterable[Value]) -> list[str]:
    return ["" if value is None else escape_unprintable(str(value)) for value in row]


def _make_unique(names: list[str]) -> list[str]:
    """Append a number to repeated names, so that no column is missing from a JSON object."""
    unique: list[str] = []
    for name in names:
        candidate, number = name, 1
        while candidate in unique:
            number += 1
            candidate = f"{name}:{number}"
        unique.append(candidate)
    return unique


SQL: Final = Action(
    "sql [options] STATEMENT",
    "Queries the catalog, keys, sessions and members with SQL",
    _query,
    (
        *SERVER_FLAGS,
        Flag("format", help='Output format. "pretty" is the same as "table".', default="table", metavar="table|pretty|json|csv"),
        Flag("kv-prefix", help="Prefix of the keys in the table kv. Default: all keys."),
    ),
    f"STATEMENT is a SELECT statement for SQLite, @FILE, or - for stdin. The tables are: {describe_tables()}",
)
