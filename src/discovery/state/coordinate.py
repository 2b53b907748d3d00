"""Network coordinates of nodes, one for each network segment of a node."""

from collections.abc import Container, Iterable
from typing import Final

from discovery.base.identifiers import fold
from discovery.model.query_results import QueryResult, Topic
from discovery.model.records import Coordinate, NodeCoordinate

from .containers.chunks import Chunks, sort_in_chunks
from .containers.tables import Changes, Index, Steps, Table, Topics

COORDINATES: Final = ("coordinates",)


def coordinate_topic(node: str) -> Topic:
    return ("coordinate", node)


class Coordinates:
    """Table of network coordinates. The key is the node name in lower case and the network segment."""

    def __init__(self, changes: Changes, topics: Topics) -> None:
        self._by_node: Index[str, tuple[str, str], NodeCoordinate] = Index(lambda key, _row: [key[0]], by_key=True)
        self.table: Table[tuple[str, str], NodeCoordinate] = Table(changes, self._by_node)
        self._topics = topics

    def update(self, updates: Iterable[tuple[str, str, Coordinate]], nodes: Container[str]) -> None:
        """Store coordinates, but skip those of nodes that are not in the catalog.

        `nodes` has the names of the nodes in the catalog, in lower case.
        """
        for node, segment, coordinate in updates:
            key = (fold(node), segment)
            row = NodeCoordinate(node=node, segment=segment, coord=coordinate)
            if key[0] in nodes and self.table.rows.get(key) != row:
                self.table.put(key, row)
                self._topics.touch(COORDINATES, coordinate_topic(key[0]))

    def remove_node(self, node: str) -> Steps[None]:
        """Remove the coordinates of a node that has left the catalog. `node` is its name in lower case."""
        keys = sorted(self._by_node[node])
        for key in keys:
            self.table.remove(key)
            yield
        if keys:
            self._topics.touch(COORDINATES)
            self._topics.delete(coordinate_topic(node))

    def list_all(self) -> QueryResult[Chunks[NodeCoordinate]]:
        return self._topics.read(sort_in_chunks(self.table.rows), COORDINATES)

    def list_for_node(self, node: str) -> QueryResult[list[NodeCoordinate]]:
        name = fold(node)
        return self._topics.read(self._rows(self._by_node[name]), coordinate_topic(name))

    def _rows(self, keys: Iterable[tuple[str, str]]) -> list[NodeCoordinate]:
        return [self.table.rows[key] for key in sorted(keys)]
