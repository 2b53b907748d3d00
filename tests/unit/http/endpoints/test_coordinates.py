"""Endpoints of network coordinates."""

import pytest

from discovery.http.options import HttpOptions
from discovery.model.records import (
    Coordinate,
    NodeCoordinate,
)
from discovery.model.rpc import methods
from discovery.model.rpc.requests import DatacenterMap, Empty, IndexedCoordinates, IndexedNodeDump
from tests.unit.http.conftest import ApiHarness
from tests.unit.http.fakes import META

COORDINATE = NodeCoordinate(node="n", coord=Coordinate(vec=[0.5] + [0.0] * 7))


@pytest.fixture(autouse=True)
def default_replies(api: ApiHarness) -> None:
    api.delegate.replies |= {
        methods.COORDINATE_LIST_DATACENTERS: [DatacenterMap("dc1", "wan", [COORDINATE])],
        methods.COORDINATE_LIST_NODES: IndexedCoordinates(coordinates=[COORDINATE], **META),
        methods.COORDINATE_NODE: IndexedCoordinates(**META),
        methods.COORDINATE_UPDATE: Empty(),
    }


async def test_coordinates_are_returned_by_segment_and_node(api: ApiHarness) -> None:
    assert (await api.get("/v1/coordinate/datacenters")).json()[0]["AreaID"] == "wan"
    assert (await api.get("/v1/coordinate/nodes")).json()[0]["Node"] == "n"
    assert (await api.get("/v1/coordinate/nodes?segment=x")).text == "[]"
    missing = await api.get("/v1/coordinate/node/unknown")
    assert (missing.status, missing.body, "X-Consul-Index" in missing.headers) == (404, b"", False)


@pytest.mark.parametrize("target", ["/v1/coordinate/node/unknown", "/v1/internal/ui/node/unknown"])
async def test_404_has_index_header_only_if_client_accepts_gzip(api: ApiHarness, target: str) -> None:
    api.delegate.replies[methods.INTERNAL_NODE_INFO] = IndexedNodeDump(**META)
    missing = await api.get(target, Accept_Encoding="gzip")
    assert (missing.status, missing.body, "X-Consul-Index" in missing.headers) == (404, b"", True)


async def test_coordinate_update_rejects_incompatible_coordinates(api: ApiHarness) -> None:
    coord = {"Vec": [0.5] * 8, "Error": 1, "Adjustment": 0, "Height": 0}
    assert (await api.put("/v1/coordinate/update", {"Node": "n", "Coord": coord})).body == b""
    assert api.delegate.last_request.coord == Coordinate(vec=[0.5] * 8, error=1.0)
    for bad in ({"Node": "n"}, {"Node": "n", "Coord": {"Vec": [1]}}):
        response = await api.put("/v1/coordinate/update", bad)
        assert (response.status, response.text) == (400, "incompatible coordinate")


async def test_disabled_coordinates_return_consul_error(api: ApiHarness) -> None:
    api.server.reconfigure(HttpOptions(coordinates=False))
    response = await api.get("/v1/coordinate/nodes")
    assert (response.status, response.text) == (401, "Coordinate support disabled")
