"""`sql`: queries on the catalog, keys, sessions, members and history."""

from importlib.util import find_spec
from typing import Final

from discovery.base.extras import format_install_command
from discovery.cli.action import Action
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError, UsageError
from discovery.cli.flags import Arguments, Flag
from discovery.cli.values import read_text_value


def _query(args: Arguments) -> None:
    if len(args.positional) != 1 or not args.positional[0].strip():
        raise UsageError('Expected one statement in quotes after the options, such as "SELECT * FROM nodes".')
    if find_spec("duckdb") is None or find_spec("sqlglot") is None:
        raise CommandError(f"SQL needs packages that are not installed. Install them with: {format_install_command('sql')}")
    text = read_text_value(argument := args.positional[0])
    # A carriage return that was typed into a string is data.
    statement = text if argument == "-" or argument.startswith("@") else argument
    # This module and the help must work without the libraries.
    from .terminal import print_query

    print_query(args, statement)


SQL: Final = Action(
    "sql [options] STATEMENT",
    "Queries the catalog, keys, sessions, members and history with SQL",
    _query,
    (
        *SERVER_FLAGS,
        Flag("format", help='Output format. "pretty" is the same as "table".', default="table", metavar="table|pretty|json|csv"),
        Flag("kv-prefix", help="Limit the kv table to keys under this prefix. Default: all keys."),
    ),
    "STATEMENT is a SELECT statement in PostgreSQL's dialect, @FILE, or - for stdin. To list the tables and columns, run"
    ' "SELECT table_name, column_name, data_type FROM information_schema.columns".',
    examples=("'SELECT * FROM nodes'",),
)
