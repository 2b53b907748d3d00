"""Permanent deregistration of services."""

import time

import pytest

from discovery.model.rpc import methods
from discovery.model.rpc.requests import DeregisterRequest, KVSRequest
from tests.unit.http.conftest import ApiHarness


async def test_marker_is_written_before_service_is_deregistered(api: ApiHarness) -> None:
    api.delegate.replies[methods.CATALOG_DEREGISTER] = None
    before = time.time()
    response = await api.put("/v1/catalog/deregister-everywhere?dc=dc2", {"Node": "N1", "ServiceID": "a/b"})
    assert (response.status, response.text) == (200, "true")
    (first, marker), (second, request) = api.delegate.calls
    assert (first, second) == (methods.KVS_APPLY, methods.CATALOG_DEREGISTER)
    assert isinstance(marker, KVSRequest)
    assert isinstance(request, DeregisterRequest)
    assert (marker.op, marker.datacenter, marker.dir_ent.key) == ("set", "dc2", "_dismissed/n1/a/b")
    assert before <= marker.dir_ent.flags / 1000 <= time.time() + 0.001
    assert (request.datacenter, request.node, request.service_id) == ("dc2", "N1", "a/b")


@pytest.mark.parametrize("body", [{}, {"Node": "n"}, {"ServiceID": "s"}])
async def test_missing_node_or_service_is_rejected(api: ApiHarness, body: dict[str, str]) -> None:
    response = await api.put("/v1/catalog/deregister-everywhere", body)
    assert (response.status, response.text) == (400, "Must provide Node and ServiceID")
    assert api.delegate.calls == []
