"""Values in free-form settings that MessagePack can express and JSON cannot. Once stored, they would fail every read of them."""

from collections.abc import Iterator

import msgspec
import pytest

from discovery.model.records import NodeService, Proxy
from discovery.model.rpc import methods
from discovery.model.rpc.requests import RegisterRequest
from discovery.transport.rpc.batches import BatchClient
from discovery.transport.rpc.client import RpcError
from tests.framework.agents import Agent, Cluster, running
from tests.unit.transport.rpc.helpers import open_pool

pytestmark = pytest.mark.processes("real clock")


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with running(Cluster(tmp_path_factory.mktemp("untyped"), 1)) as cluster:
        cluster.servers[0].put("ready", b"")
        yield cluster.servers[0]


def build_registration(value: object) -> RegisterRequest:
    proxy = Proxy(destination_service_name="web", config={"a": [value]})
    service = NodeService(kind="connect-proxy", id="proxy", service="proxy", port=1, proxy=proxy)
    return RegisterRequest(datacenter="dc1", node="n", address="10.0.0.1", service=service)


@pytest.mark.parametrize("value", [{1.5: 1}, {None: 1}, {(1,): 1}, {1: 1, "a": 1}, msgspec.msgpack.Ext(1, b"a")])
async def test_value_without_json_form_is_refused_alone_and_in_a_batch(server: Agent, value: object) -> None:
    async with open_pool() as pool:
        requests = [build_registration({"b": 1}), build_registration(value)]
        valid, invalid = await BatchClient(pool, 60).call_many(f"{server.address}:8300", methods.CATALOG_REGISTER, requests)
    assert server.http("GET", "/v1/catalog/service/proxy")[0]["ServiceProxy"]["Config"] == {"a": [{"b": 1}]}
    assert not isinstance(valid, Exception)
    assert isinstance(invalid, RpcError)
    assert "JSON" in invalid.text
