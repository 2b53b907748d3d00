"""Copy of the part of the catalog that one token may read."""

import threading
from typing import Final

from discovery.api_client.client import Client
from discovery.base.identifiers import fold

from ..engine import Connection
from .catalog_tables import CatalogTables
from .reading import decode
from .records import Change, CheckTime, Node, NodeContent
from .stream import Batch

_MAX_WAITING_CHANGES: Final = 2_000
"""Number of changes from which they are applied without a statement."""


class CatalogCopy:
    """Catalog that is read once and then updated by events. Any thread may use it.

    The event stream must be open before `refresh`. The methods raise `RequestError` and `SqlError`.
    """

    def __init__(self, connection: Connection, client: Client) -> None:
        self._tables = CatalogTables(connection)
        self._client = client
        self._table_lock = threading.Lock()
        self._state_lock = threading.Lock()
        """Lock of `_waiting` and `_is_valid`. It is never held for long."""
        self._waiting: list[Change] = []
        self._is_valid = False
        self._read_index = 0
        self._node_keys: set[str] = set()
        self.index = 0

    def refresh(self) -> None:
        """Bring the tables up to date with all events that have arrived."""
        with self._table_lock:
            self._apply_waiting()
            while not self._is_valid:
                # From here on, events are collected, and `invalidate` causes another read.
                with self._state_lock:
                    self._is_valid = True
                try:
                    self._read()
                except BaseException:
                    self.invalidate()
                    raise
                self._apply_waiting()

    def receive(self, batch: Batch) -> None:
        """Accept events. After a reset, read the catalog at once, because the servers may be gone when a statement needs it."""
        if batch.is_reset:
            with self._table_lock:
                if self._is_valid:
                    self._apply_waiting()
                    self._read()
        with self._state_lock:
            if self._is_valid:
                self._waiting += batch.changes
        if len(self._waiting) > _MAX_WAITING_CHANGES:
            self.refresh()

    def invalidate(self) -> None:
        """Make the next statement read the catalog again, and fail if it cannot."""
        with self._state_lock:
            self._is_valid = False
            self._waiting = []

    def clear(self) -> None:
        with self._table_lock:
            self.invalidate()
            self._tables.clear()

    def _read(self) -> None:
        contents, contents_index = self._get("/v1/internal/ui/nodes", list[NodeContent])
        nodes, nodes_index = self._get("/v1/catalog/nodes", list[Node])
        self._add_status_times(contents)
        self._tables.replace(nodes, contents)
        self._node_keys = {fold(node.node) for node in nodes}
        self._read_index = contents_index
        self.index = max(contents_index, nodes_index)

    def _add_status_times(self, contents: list[NodeContent]) -> None:
        """Add the times from a second request. If a check has changed in between, an event brings its time."""
        checks, _ = self._get("/v1/health/state/any", list[CheckTime], "status-times")
        times = {(check.node, check.id, check.status): check.status_changed_at for check in checks}
        for content in contents:
            for check in content.checks or ():
                check.status_changed_at = times.get((check.node, check.id, check.status), "")

    def _get[T](self, path: str, shape: type[list[T]], *flags: str) -> tuple[list[T], int]:
        response = self._client.get(path, dict.fromkeys(flags, True))
        return decode(response.body, shape), response.index

    def _apply_waiting(self) -> None:
        with self._state_lock:
            waiting = self._waiting
            self._waiting = []
        changes = [change for change in waiting if change.index > self._read_index]
        if not changes:
            return
        try:
            if self._track_nodes(changes):
                self._tables.apply(changes)
                self.index = max(self.index, changes[-1].index)
            else:
                self._read()
        except BaseException:
            self.invalidate()
            raise

    def _track_nodes(self, changes: list[Change]) -> bool:
        """Update the names of the nodes, and return whether the events describe all that has changed.

        A node that changes its case can become visible or hidden to the token, without events for its services and checks.
        """
        for change in changes:
            key = fold(change.node_name)
            if change.node is not None:
                if key not in self._node_keys and change.node.create_index != change.node.modify_index:
                    return False
                self._node_keys.add(key)
            elif change.kind == "node":
                self._node_keys.discard(key)
        return True
