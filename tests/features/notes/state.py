"""Table of notes. Servers without the feature skip it, so it stores nothing in the core's `Topics`."""

from collections.abc import Mapping

from discovery.base.identifiers import fold
from discovery.model.commands import Handler
from discovery.model.query_results import QueryResult
from discovery.model.rpc.requests import Empty
from discovery.state.containers.tables import Table
from discovery.state.features import CoreTables, FeatureState, Section, table_section

from .schema import Note, NoteChange


class State(FeatureState):
    def __init__(self, core: CoreTables) -> None:
        super().__init__(core)
        self._table: Table[str, Note] = Table(core.changes)

    def handlers(self) -> list[Handler]:
        return [NoteChange.handled_by(self._set)]

    def sections(self) -> Mapping[str, Section]:
        return {"notes": table_section(self._table, key=lambda note: fold(note.node))}

    def _set(self, change: NoteChange) -> Empty:
        self._table.put(fold(change.node), Note(node=change.node, text=change.text, modify_index=self.changes.index))
        self.changes.topics.append(("note", fold(change.node)))
        return Empty()

    def get(self, node: str) -> QueryResult[Note | None]:
        """Return the note of a node, with the topic that a blocking query watches."""
        note = self._table.rows.get(fold(node))
        return QueryResult(note.modify_index if note else 1, note, (("note", fold(node)),))
