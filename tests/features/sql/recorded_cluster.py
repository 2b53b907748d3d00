"""State store, recorder, history and SQL tables in one process, with a clock that the test sets."""

import asyncio
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import msgspec

from discovery.acl.identity import EVERYONE, Identity
from discovery.api_client.client import Client, Response
from discovery.config.options import History, Options
from discovery.features.history import records as r
from discovery.features.history.reading.reader import HistoryReader
from discovery.features.history.recording.source import ChangeSource
from discovery.features.history.recording.writer import CATALOG_TABLES, KEY_TABLES, OBJECT_TABLES, Position, Progress, Writer
from discovery.features.history.schema import HistoryRequest
from discovery.features.history.store import HistoryStore
from discovery.features.sql import pg_catalog
from discovery.features.sql.engine import Statement, parse_tree
from discovery.features.sql.tables import Instance
from discovery.features.sql.tables.definitions import CATALOG_TABLES as LIVE_TABLES
from discovery.model import commands as c
from discovery.model.rpc.requests import QueryOptions
from discovery.replication.store_reader import StoreReader
from tests.unit.state.store_helpers import StoreHarness, encode_snapshot

RETENTION_SECONDS = 86_400


class RecordedCluster(StoreHarness):
    """Store whose changes reach the history with `record`."""

    def __init__(self, runner: asyncio.Runner) -> None:
        super().__init__()
        self._run = runner.run
        self._options = History(retention=RETENTION_SECONDS, kv_prefixes=("config/",))
        server = Mock(reader=StoreReader(self.store, AsyncMock(is_applying=False)))
        server.blocking_queries.limit_wait = lambda _seconds: 0
        self._source = ChangeSource(server)
        file = HistoryStore(None)
        self._reader = HistoryReader(file, Options(node_name="recorder", history=self._options))
        self.file = self._run(file.run(lambda connection: connection))
        self.now = 0
        self.restart_recorder()

    def restart_recorder(self) -> None:
        self.writer = Writer(self.file, self._options)

    def set_time(self, time: datetime) -> None:
        self.now = round(time.timestamp() * r.SECOND)
        self.store.feed.time = f"{time.astimezone(UTC):%Y-%m-%dT%H:%M:%S}Z"

    def save(self) -> None:
        self._backup = encode_snapshot(self.store)

    def restore(self) -> None:
        assert self.apply(c.RestoreChunk("restore", self._backup, last=True)) is None

    def record(self) -> None:
        """Record the catalog, the objects and then the keys. After a loss, the gap begins at the previous call."""
        writer = self.writer
        old = writer.read_position(CATALOG_TABLES)
        catalog = self._run(self._source.read_catalog(r.CatalogChangesRequest(min_query_index=old.index if old else 0)))
        gap = None
        if old and catalog.loss:
            gap = r.Gap(start_time=min(old.time, self.now), end_time=self.now, reason=r.Reason(catalog.loss), tables=r.TABLES)
        writer.add_catalog(catalog, Progress(Position(catalog.index, self.now), self.now, gap), old)
        old = writer.read_position(OBJECT_TABLES)
        objects = self._run(self._source.read_objects(QueryOptions(min_query_index=old.index if old else 0)))
        writer.add_objects(objects.rows, Progress(Position(objects.index, self.now), self.now))
        old = writer.read_position(KEY_TABLES)
        keys = self._run(
            self._source.read_keys(r.KeyChangesRequest(min_query_index=old.index if old else 0, prefixes=["config/"]))
        )
        if keys.loss:
            request = r.KeyValuesRequest(prefix="config/", state_index=keys.index)
            writer.compare_keys(request, self._run(self._source.list_keys(request)), self.now)
        writer.add_keys(keys.rows, Progress(Position(keys.index, self.now), self.now))

    def read(self, table: str, identity: Identity = EVERYONE, **fields: Any) -> dict[str, Any]:
        """Return a page as `/v1/history/` does."""
        reply = self._run(self._reader.read(HistoryRequest(table=table, **fields), identity))
        page = {name: getattr(reply, name.lower()) for name in ("Cursor", "More", "Reset", "Node", "Start")}
        return {**page, "Rows": msgspec.json.decode(reply.rows)}


class Tables:
    """SQL tables of one token. Those of the current catalog stay empty."""

    def __init__(self, cluster: RecordedCluster, identity: Identity = EVERYONE) -> None:
        self._cluster, self._identity = cluster, identity
        self._instance = Instance(cast(Client, self), 1 << 28, follows=False)
        self._connection = self._instance.database.connect()

    def get(self, path: str, params: dict[str, Any]) -> Response:
        cursor = "" if params["after"] is True else params["after"]
        page = self._cluster.read(path.rpartition("/")[2], self._identity, is_ascending=True, cursor=cursor)
        return Response(200, 0, msgspec.json.encode(page), "")

    def query(self, text: str) -> list[tuple[Any, ...]]:
        statement = Statement(pg_catalog.rewrite(parse_tree(text)))
        self._instance.refresh(set(statement.tables) - LIVE_TABLES.keys(), self._connection, cast(Client, self))
        pg_catalog.install(self._connection, statement, list)
        return [tuple(row) for row in self._connection.run(statement)]


@contextmanager
def run_cluster() -> Iterator[RecordedCluster]:
    with asyncio.Runner() as runner, closing((cluster := RecordedCluster(runner)).file):
        yield cluster
