"""Network coordinates of nodes (reference: HTTP API 9)."""

import pytest

from discovery.model import commands as c
from discovery.model.records import Coordinate
from discovery.state.containers.chunks import join_result

from .store_helpers import StoreHarness, coordinates


@pytest.fixture
def harness() -> StoreHarness:
    created = StoreHarness()
    created.register("N1")
    created.register("n2", "10.0.0.2")
    return created


def heights(harness: StoreHarness) -> dict[str, float]:
    return {row.node: row.coord.height for row in join_result(harness.store.coordinates.list_all()).value}


def test_coordinates_are_stored_only_for_registered_nodes(harness: StoreHarness) -> None:
    harness.apply(coordinates(n2=2.0, n1=1.0, unknown=3.0))
    assert heights(harness) == {"n1": 1.0, "n2": 2.0}
    assert list(heights(harness)) == ["n1", "n2"]
    harness.apply(coordinates(n1=5.0))
    assert heights(harness) == {"n1": 5.0, "n2": 2.0}
    assert [row.coord.height for row in harness.store.coordinates.list_for_node("N1").value] == [5.0]
    assert harness.store.coordinates.list_for_node("unknown").value == []


def test_node_has_a_coordinate_for_each_segment(harness: StoreHarness) -> None:
    harness.apply(c.CoordinateBatch([("n1", "b", Coordinate(height=1.0)), ("n1", "a", Coordinate(height=2.0))]))
    assert [(row.segment, row.coord.height) for row in harness.store.coordinates.list_for_node("n1").value] == [
        ("a", 2.0),
        ("b", 1.0),
    ]


def test_coordinates_are_removed_with_their_node(harness: StoreHarness) -> None:
    harness.apply(coordinates(n1=1.0, n2=2.0))
    harness.deregister("n1")
    assert heights(harness) == {"n2": 2.0}
    harness.register("n1")
    assert heights(harness) == {"n2": 2.0}
