"""Proxies keep the result of a prepared query, so they must get all parts of a split, with weights."""

import random
from collections import Counter
from unittest import mock

from discovery.features.mesh.proxy.listeners import UpstreamListener
from discovery.features.mesh.xds.reads import Caller, Overrides, read_prepared_query
from discovery.model.records import CheckServiceNode, Node, NodeService, QuerySplit
from discovery.model.rpc.requests import PreparedQueryExecuteResponse


async def test_envoy_gets_the_weights_of_all_parts() -> None:
    tags = ("blue", "green", "green")
    nodes = [CheckServiceNode(Node(address=f"10.0.0.{at}"), NodeService(tags=[tag], port=80), []) for at, tag in enumerate(tags)]
    reply = PreparedQueryExecuteResponse(nodes=nodes, splits=[QuerySplit(["blue"], 80), QuerySplit(["green"], 20)])
    delegate = mock.Mock(call=mock.AsyncMock(return_value=reply))
    _, destination = await read_prepared_query(0, Caller(delegate, mock.Mock(), "dc1", "n1"), "shop", Overrides(), "a.consul")
    assert delegate.call.call_args.args[1].all_splits
    assert [each.weight for each in destination.endpoints["shop"]] == [65280, 8160, 8160]


async def test_builtin_proxy_chooses_instances_by_weight() -> None:
    node = {"Address": "10.0.0.1", "Datacenter": "dc1"}
    nodes = [{"Node": node, "Service": {"Service": "shop", "Port": each, "Weights": {"Passing": each}}} for each in (90, 10)]
    client = mock.Mock()
    client.get.return_value.json.return_value = {"Service": "shop", "Nodes": nodes, "Splits": [{}, {}]}
    listener = UpstreamListener(mock.Mock(is_query=True), mock.Mock(), client, mock.Mock())
    with mock.patch("discovery.features.mesh.proxy.listeners.random", random.Random(1)):
        counts = Counter([(await listener._choose_instances())[0].address.port for _ in range(300)])
    assert client.get.call_args.args[1]["weighted"]
    assert 15 <= counts[10] <= 45
