"""Commands that wait for their agents (see `schema.py`)."""

from collections.abc import Mapping

from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.features.agent_commands.schema import AgentCommandChange
from discovery.model.commands import Handler
from discovery.model.query_results import QueryResult, Topic
from discovery.state.containers.tables import Index, Table
from discovery.state.features import CoreTables, FeatureState, Section, table_section

from .schema import NO_COMMANDS_INDEX, StoredCommand


def _node_topic(node: str) -> Topic:
    return ("agent-commands", node)


class State(FeatureState):
    """Commands by ID. Older servers skip this table, so it stores nothing in `Topics`."""

    def __init__(self, core: CoreTables) -> None:
        super().__init__(core)
        self._by_node: Index[str, str, StoredCommand] = Index(lambda _id, row: (row.node,))
        self.table: Table[str, StoredCommand] = Table(core.changes, self._by_node)

    def handlers(self) -> list[Handler]:
        return [AgentCommandChange.handled_by(self._apply)]

    def sections(self) -> Mapping[str, Section]:
        return {"agent_commands": table_section(self.table, lambda row: row.id)}

    def _apply(self, change: AgentCommandChange) -> None:
        for command_id in change.removed:
            self.table.remove(command_id)
        if change.added is not None:
            self.table.put(change.added.id, replace(change.added, index=self.changes.index))
            self.changes.topics.append(_node_topic(change.added.node))

    def list_for_node(self, node: str) -> QueryResult[list[StoredCommand]]:
        """Return the commands of a node, oldest first."""
        rows = sorted((self.table.rows[command_id] for command_id in self._by_node[fold(node)]), key=lambda row: row.index)
        return QueryResult(NO_COMMANDS_INDEX + (rows[-1].index if rows else 0), rows, (_node_topic(fold(node)),))
