"""Engine instance of one token. It holds only what this token may read."""

import threading
import time
from collections.abc import Callable, Collection
from concurrent.futures import Future, wait
from functools import partial
from typing import Final

from discovery.api_client.client import Client

from ..engine import Connection, Database
from ..errors import SqlError, State
from ..results import Row
from .callers import read_callers
from .catalog_copy import CatalogCopy
from .definitions import CALLERS_TABLE, CATALOG_TABLES, FAILURE_TABLE, STATUS_TABLE, TABLES
from .failures import FailureTable
from .history import HISTORY_TABLES, HistoryCopy
from .listeners import CATALOG_KINDS, KEY_KINDS, Listeners, parse_channel
from .reading import request_errors
from .stream import Batch, ChangeStream

_INTERRUPTION_POLL_SECONDS: Final = 0.1
MAX_READS: Final = 16
"""Reads of one token at a time. Those of cancelled statements go on, so the limit on connections does not bound them."""


class Instance:
    """Database with all tables, which the connections of a token share. Any thread may use it.

    With `follows`, the catalog is updated by the event stream. Otherwise it is read once, and no thread is started.
    """

    def __init__(self, client: Client, max_memory_bytes: int, *, follows: bool) -> None:
        self.database = Database(max_memory_bytes)
        self.last_use_time = time.monotonic()
        self.permissions_version = 0
        """Number that grows when the permissions of the token change."""
        self._client = client
        self._follows = follows
        # The agent may be configured to serve stale reads, which can be older than the start of the stream.
        reader = client._replace(scope={**client.scope, "consistent": True}) if follows else client
        self._catalog = CatalogCopy(self.database.connect(), reader)
        self._histories = {name: HistoryCopy(self.database.connect(), name) for name in HISTORY_TABLES}
        self._failures = FailureTable(
            self.database.connect(), self._histories["check_history"], self._histories["catalog_history"]
        )
        self._listeners = Listeners()
        self._streams: dict[tuple[str, ...], ChangeStream] = {}
        self._range_streams: dict[str, ChangeStream] = {}
        """Streams of the keys that the one for all keys leaves out, by their prefix."""
        self._stream_locks = {kinds: threading.Lock() for kinds in (CATALOG_KINDS, KEY_KINDS)}
        self._use_lock = threading.Lock()
        self._reads = threading.Semaphore(MAX_READS)
        self._is_closed = False
        connection = self.database.connect()
        for name in TABLES.keys() - CATALOG_TABLES.keys() - HISTORY_TABLES.keys() - {FAILURE_TABLE}:
            connection.create_table(name, TABLES[name].columns)
        connection.close()

    def refresh(
        self,
        names: Collection[str],
        connection: Connection,
        client: Client,
        check_interruption: Callable[[], None] = lambda: None,
    ) -> list[str]:
        """Bring the named tables, except `kv`, up to date for the next query of `connection`. Return warnings.

        `check_interruption` is called while this waits for the agent, and may raise. Raises `SqlError`.
        """
        self._record_use()
        wanted = [name for name in TABLES if name in names and name != "kv"]
        if not wanted:
            return []
        private_rows, warnings = self._run(lambda: self._read(wanted, client), check_interruption)
        for name, rows in private_rows.items():
            connection.create_table(name, TABLES[name].columns, temporary=True)
            connection.load(name, rows)
        return warnings

    def listen(
        self, channel: str, callback: Callable[[str], None], check_interruption: Callable[[], None] = lambda: None
    ) -> Callable[[], None]:
        """Pass the payload of each later change to `callback`, which must not block. Return the function that ends this.

        Raises `SqlError`.
        """
        selected = parse_channel(channel)
        self._record_use()
        remove = self._listeners.add(selected, callback)
        try:
            with request_errors(f"listen to {channel}"):
                self._run(lambda: self._follow(KEY_KINDS if selected.kind in KEY_KINDS else CATALOG_KINDS), check_interruption)
        except BaseException:
            remove()
            raise
        return remove

    def invalidate(self) -> None:
        """Stop showing the rows that were read with earlier permissions. This does not block."""
        self._catalog.invalidate()
        for history in self._histories.values():
            history.invalidate()
        # In this order, a statement that has seen the new number gets no old rows.
        self.permissions_version += 1
        self._listeners.notify((*CATALOG_KINDS, *KEY_KINDS), Batch(0, [], is_reset=True))

    def clear_if_unused_since(self, oldest_time: float) -> None:
        """Free all rows and end the streams without listeners, unless a statement has started after `oldest_time`."""
        with self._use_lock:
            if self.last_use_time > oldest_time:
                return
            self._catalog.clear()
            self._failures.clear()
            for history in self._histories.values():
                history.clear()
            for kinds in [kinds for kinds in self._streams if not self._listeners.has_any(kinds)]:
                self._streams.pop(kinds).stop()
            for prefix in [prefix for prefix in list(self._range_streams) if not self._listeners.has_any_under(prefix)]:
                self._stop_range_stream(prefix)

    def close(self) -> None:
        """End the streams. This does not block: the memory is freed when the last thread has left the instance."""
        self._is_closed = True
        self._catalog.invalidate()
        for stream in [*self._streams.values(), *self._range_streams.values()]:
            stream.stop()

    def _record_use(self) -> None:
        with self._use_lock:
            self.last_use_time = time.monotonic()

    def _read(self, names: list[str], client: Client) -> tuple[dict[str, list[Row]], list[str]]:
        """Update the shared tables. Return the rows of the other tables, and warnings."""
        private_rows: dict[str, list[Row]] = {}
        warnings = []
        for name in names:
            table = TABLES[name]
            history = self._failures if name == FAILURE_TABLE else self._histories.get(name)
            with request_errors(f"read the table {name}"):
                if table.read is not None:
                    private_rows[name] = list(table.to_rows(table.read(client)))
                elif name == CALLERS_TABLE:
                    private_rows[name], coverage = read_callers(client)
                    warnings.append(coverage)
                elif history and (age := history.refresh(client)) is not None:
                    warnings.append(f"the history is stopped or unreachable: {name} is {age:.0f} s old")
        if any(name in CATALOG_TABLES or name == STATUS_TABLE for name in names):
            with request_errors("read the catalog"):
                stream = self._follow(CATALOG_KINDS) if self._follows else None
                self._catalog.refresh()
            age = stream.age_seconds if stream else 0.0
            if age:
                warnings.append(f"no contact to the servers: the catalog is up to {age:.0f} s old")
            if STATUS_TABLE in names:
                private_rows[STATUS_TABLE] = [(self._catalog.index, age, not age)]
        return private_rows, warnings

    def _follow(self, kinds: tuple[str, ...]) -> ChangeStream:
        """Return the stream with the events of `kinds`, and open it first if necessary. Raises `RequestError`, `SqlError`."""
        catalog = self._catalog
        listeners = self._listeners

        def deliver(batch: Batch) -> None:
            # In this order, a query that follows a notification sees the change.
            if kinds == CATALOG_KINDS:
                catalog.receive(batch)
            elif batch.is_reset:
                self._follow_ranges()
            listeners.notify(kinds, batch)

        with self._stream_locks[kinds]:
            if kinds not in self._streams:
                self._streams[kinds] = ChangeStream(self._client, kinds, deliver)
            stream = self._streams[kinds]
        if kinds == KEY_KINDS:
            self._follow_ranges()
        if self._is_closed:
            stream.stop()
            raise SqlError(State.ADMIN_SHUTDOWN, "the tables of this token have been closed", "Connect again.")
        return stream

    def _follow_ranges(self) -> None:
        """Open a stream for each ranged prefix with a listener, and end those of former ones. Raises `RequestError`."""
        with self._stream_locks[KEY_KINDS]:
            stream = self._streams.get(KEY_KINDS)
            wanted = set(filter(self._listeners.has_any_under, stream.excluded if stream else ()))
            for prefix in wanted - self._range_streams.keys():
                deliver = partial(self._listeners.notify, KEY_KINDS, prefix=prefix)
                self._range_streams[prefix] = ChangeStream(self._client, KEY_KINDS, deliver, prefix)
            for prefix in self._range_streams.keys() - (set() if self._is_closed else wanted):
                self._stop_range_stream(prefix)

    def _stop_range_stream(self, prefix: str) -> None:
        if stream := self._range_streams.pop(prefix, None):
            stream.stop()

    def _run[T](self, function: Callable[[], T], check_interruption: Callable[[], None]) -> T:
        """Call `function` in another thread, which finishes a long read even if its statement is cancelled."""
        if not self._follows:
            return function()
        future: Future[T] = Future()

        def call() -> None:
            try:
                future.set_result(function())
            except Exception as error:
                future.set_exception(error)
            finally:
                self._reads.release()

        while not self._reads.acquire(timeout=_INTERRUPTION_POLL_SECONDS):
            check_interruption()
        try:
            threading.Thread(target=call, name="sql-read", daemon=True).start()
        except RuntimeError, MemoryError:
            self._reads.release()
            raise SqlError(State.OUT_OF_MEMORY, "out of memory: no thread can be started", "Try again later.") from None
        while not wait([future], _INTERRUPTION_POLL_SECONDS).done:
            check_interruption()
        return future.result()
