"""Name of the datacenter whose configuration entries and intentions this one copies."""

from collections.abc import Iterable
from typing import Final

from discovery.state.tables import Changes, Table

_KEY: Final = "datacenter"


class ReplicationSource:
    """Table with at most one row. Without it, all entries and intentions were written in this datacenter."""

    def __init__(self, changes: Changes) -> None:
        self.table: Table[str, str] = Table(changes)

    def get(self) -> str:
        return self.table.rows.get(_KEY, "")

    def set(self, datacenter: str) -> None:
        self.table.put(_KEY, datacenter)

    def load(self, rows: Iterable[str]) -> None:
        for row in rows:
            self.table.load({_KEY: row})
