"""Network distance between nodes: their estimated round-trip time in seconds.

The estimate uses Vivaldi coordinates (Dabek et al., "Vivaldi: a decentralized network coordinate system") with Consul's height
and adjustment terms.
"""

import math
from collections.abc import Callable, Iterable
from functools import cache

from discovery.base.identifiers import fold
from discovery.model.records import Coordinate, NodeCoordinate


def distance(a: Coordinate, b: Coordinate) -> float:
    """Return the distance in seconds. Ignore the adjustment terms if they would make it negative or zero."""
    raw = math.dist(a.vec, b.vec) + a.height + b.height
    adjusted = raw + a.adjustment + b.adjustment
    return adjusted if adjusted > 0 else raw


def sort_by_distance[T](items: list[T], node_of: Callable[[T], str], near: str, coordinates: Iterable[NodeCoordinate]) -> list[T]:
    """Sort `items` by distance from the node `near`, and put nodes without a coordinate last.

    Return `items` unchanged if `near` has no coordinate.
    """
    distance_to = measure_from(near, coordinates)
    return items if distance_to is None else sorted(items, key=lambda item: distance_to(node_of(item)))


def measure_from(near: str, coordinates: Iterable[NodeCoordinate]) -> Callable[[str], float] | None:
    """Return a function for the distance from the node `near` to another one, or None if `near` has no coordinate.

    The distance to a node without a coordinate is infinite. The letter case of names is ignored.
    """
    by_node = {fold(entry.node): entry.coord for entry in coordinates}
    origin = by_node.get(fold(near))
    if origin is None:
        return None

    @cache
    def distance_to(node: str) -> float:
        coordinate = by_node.get(fold(node))
        if coordinate is None or len(coordinate.vec) != len(origin.vec):
            return math.inf
        return distance(origin, coordinate)

    return distance_to
