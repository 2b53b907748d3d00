"""Execution of the statement of `discovery sql` in the command's own process, and the formats of its result."""

import base64
import contextlib
import csv
import io
import json
import math
import os
import signal
import sys
from collections.abc import Sequence
from datetime import datetime
from decimal import Decimal
from typing import Any, Final

from discovery.api_client.client import Client
from discovery.cli.client import create_client
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments
from discovery.cli.output import escape_unprintable, format_table, is_json, print_json, write_bytes
from discovery.cli.subprocesses import call_on_interrupt
from discovery.cli.terminal import Progress

from .errors import SqlError, State
from .protocol.values.registry import get_formatter
from .results import Result
from .session import Session
from .tables import Instances
from .tables.definitions import describe_tables
from .types import Column, SqlType

_ONLY_SELECT: Final = "Error in the query: expected a SELECT statement. This command cannot change data."


def print_query(args: Arguments, statement: str) -> None:
    """Print the result of a query. Raises `CommandError`; for an invalid statement, before any request."""
    try:
        # DuckDB would turn KeyboardInterrupt into a different error. The command changes nothing, so it can end at once.
        with call_on_interrupt(lambda: os._exit(128 + signal.SIGINT)), Progress("Running the query"):
            columns, result = _run(create_client(args), statement, args.text("kv-prefix").removeprefix("/"))
    except SqlError as error:
        raise CommandError(_format_error(error)) from None
    for warning in result.warnings:
        print(escape_unprintable(f"Warning: {warning}"), file=sys.stderr)
    names = [column.name for column in columns]
    rows = [[_convert(value, column.type) for value, column in zip(row, columns, strict=True)] for row in result.rows]
    lines: list[Sequence[object]] = [names, *rows]
    if is_json(args):
        keys = _make_unique(names)
        print_json([dict(zip(keys, row, strict=True)) for row in rows])
    elif args.text("format") == "csv":
        csv.writer(text := io.StringIO(), lineterminator="\n").writerows(map(_format_cell, row) for row in lines)
        write_bytes(text.getvalue().encode(errors="surrogateescape"))
    else:
        print(format_table([_format_cell(value) for value in row] for row in lines))


def _run(client: Client, statement: str, kv_prefix: str) -> tuple[Sequence[Column], Result]:
    half_of_memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2
    with (
        contextlib.closing(Instances(half_of_memory_bytes, follows=False)) as instances,
        contextlib.closing(Session(instances, client, kv_prefix=kv_prefix)) as session,
    ):
        session.start({"default_transaction_read_only": "on"})
        if len(session.split(statement)) > 1:
            raise CommandError("Error in the query: expected one statement, found several.")
        prepared = session.prepare(statement)
        if prepared.columns is None:
            raise CommandError(_ONLY_SELECT)
        return prepared.columns, session.execute(prepared)


def _format_error(error: SqlError) -> str:
    if error.state is State.READ_ONLY_SQL_TRANSACTION:
        return _ONLY_SELECT
    lines = [f"Error in the query: {error.message} (SQLSTATE {error.state})", error.hint]
    if error.state in (State.UNDEFINED_TABLE, State.UNDEFINED_COLUMN):
        lines += ["The tables are:", *describe_tables().splitlines()]
    return "\n".join(escape_unprintable(line) for line in lines if line)


def _convert(value: Any, sql_type: SqlType) -> object:
    """Return a value as JSON has it. Times and bytes have the formats of the HTTP API."""
    if value is None or isinstance(value, int | list):
        return value
    if sql_type in (SqlType.JSON, SqlType.JSONB):
        return json.loads(value)
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, datetime):
        return value.isoformat().replace("+00:00", "Z")
    if isinstance(value, float | Decimal) and math.isfinite(value):
        return int(value) if isinstance(value, Decimal) and value == int(value) else float(value)
    return get_formatter(sql_type)(value)


def _format_cell(value: object) -> str:
    if value is None:
        return ""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _make_unique(names: list[str]) -> list[str]:
    """Append a number to repeated names, so that no column is missing from a JSON object."""
    unique: list[str] = []
    for name in names:
        candidate = name
        number = 1
        while candidate in unique:
            number += 1
            candidate = f"{name}:{number}"
        unique.append(candidate)
    return unique
