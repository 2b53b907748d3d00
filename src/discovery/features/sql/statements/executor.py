"""Queries of one session, on the tables that they name."""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from discovery.api_client.client import Client

from .. import pg_catalog
from ..engine import Statement
from ..pg_catalog.relations import create_activity
from ..results import Row
from ..tables import TABLES, Instance
from ..types import Column, SqlType
from .bounds import Bounds, find_bounds, find_unused_columns
from .keys import Entry, read_names
from .settings import Settings
from .transaction import Transaction, measure

KV_COLUMNS: Final = TABLES["kv"].columns
_CONTENT_COLUMNS: Final = {column.name for column in KV_COLUMNS} - {"key"}
TARGET_ROWS: Final = "kv (target rows)"
EXCLUDED_ROWS: Final = "kv (excluded rows)"
"""Temporary tables like `kv`, for the clauses of a write that see only some rows."""
_BYTES_PER_LOAD: Final = 4 * 1024 * 1024
"""Loading makes several copies of its rows."""


class Arguments(NamedTuple):
    """Everything that one execution of a statement depends on."""

    transaction: Transaction
    values: Sequence[object]
    types: Sequence[SqlType]
    is_only_query: bool = False
    """Whether the transaction consists of this query, so that nothing else depends on what it reads."""


class Executor:
    """Connection to the engine instance of a token. Its methods raise `SqlError`."""

    def __init__(
        self,
        instance: Instance,
        client: Client,
        check_interruption: Callable[[], None],
        warnings: list[str],
        settings: Settings,
        kv_prefix: str,
        list_activity: Callable[[], Sequence[Row]],
    ) -> None:
        """Connect. Queries append their warnings to `warnings`."""
        self.instance = instance
        self._warnings = warnings
        self._settings = settings
        self._kv_prefix = kv_prefix
        self._list_activity = list_activity
        self._client = client
        self._check_interruption = check_interruption
        self._connection = instance.database.connect()
        for name in ("kv", TARGET_ROWS, EXCLUDED_ROWS):
            self._clear(name)

    def describe(self, query: Statement, types: Sequence[SqlType | None]) -> tuple[list[SqlType], list[Column]]:
        """Return the types of the parameters, and the columns."""
        pg_catalog.install(self._connection, query, self._settings.list_all)
        self._install_activity(query)
        inferred, columns = self._connection.describe(query, types)
        return list(inferred), list(columns or ())

    def run(self, query: Statement, arguments: Arguments, rows: Mapping[str, Sequence[Entry]] | None = None) -> list[Row]:
        """Bring the tables of a query up to date, and return its result. `rows` has the content of temporary tables."""
        self._warnings += self.instance.refresh(query.tables, self._connection, self._client, self._check_interruption)
        pg_catalog.install(self._connection, query, self._settings.list_all)
        self._install_activity(query)
        contents = dict(rows or {})
        unused = find_unused_columns(query.tree, _CONTENT_COLUMNS) if contents or "kv" in query.tables else set()
        if "kv" in query.tables:
            bounds = find_bounds(query.tree, arguments.values).restrict(self._kv_prefix)
            needs_only_names = arguments.is_only_query and unused == _CONTENT_COLUMNS and not bounds.keys
            contents["kv"] = self._read_names(bounds) if needs_only_names else arguments.transaction.read(bounds)
        with contextlib.ExitStack() as cleanup:
            for name, entries in contents.items():
                # An interruption can have stopped the previous cleanup.
                self._clear(name)
                cleanup.callback(self._clear, name)
                for batch in _split(entries, unused):
                    self._check_interruption()
                    self._connection.load(name, batch)
            self._check_interruption()
            return self._connection.run(query, arguments.values, arguments.types)

    def interrupt(self) -> None:
        self._connection.interrupt()

    def close(self) -> None:
        self._connection.close()

    def _install_activity(self, query: Statement) -> None:
        if (name := "pg_stat_activity") in query.tables:
            relation = create_activity(self._list_activity())
            self._connection.create_table(name, relation.columns, temporary=True)
            self._connection.load(name, relation.rows)

    def _read_names(self, bounds: Bounds) -> list[Entry]:
        names: set[str] = set()
        for prefix in bounds.prefixes:
            self._check_interruption()
            names.update(read_names(self._client, prefix))
        return [Entry(name) for name in sorted(names)]

    def _clear(self, name: str) -> None:
        self._connection.create_table(name, KV_COLUMNS, temporary=True)


def _split(entries: Sequence[Entry], unused: set[str]) -> Iterator[list[Row]]:
    batch: list[Row] = []
    batch_bytes = 0
    for entry in entries:
        batch.append([None if column.name in unused else getattr(entry, column.name) for column in KV_COLUMNS])
        batch_bytes += measure(entry)
        if batch_bytes >= _BYTES_PER_LOAD:
            yield batch
            batch = []
            batch_bytes = 0
    yield batch
