"""Fields that HTTP responses add to stored records, or omit. Source: responses of Consul 1.16.4."""

import asyncio
import json

import pytest

from discovery.http.response.long_json import encode_json
from discovery.http.response.reply import to_json
from discovery.http.response.views import CheckView, ProxyView, ServiceView
from discovery.model.agent import AgentService
from discovery.model.records import (
    CheckDefinition,
    CheckServiceNode,
    HealthCheck,
    Node,
    NodeService,
    Proxy,
    Record,
    ServiceNode,
    Upstream,
)
from discovery.model.rpc.requests import NodeInfo, NodeServices, TxnResponse, TxnResult
from discovery.syntax.duration import Duration
from discovery.syntax.filters.evaluation import compile_filter

SERVICE = NodeService(id="w", service="w", proxy=Proxy(upstreams=[Upstream(destination_name="db")]))
CHECK = HealthCheck(check_id="c", interval="10s", definition=CheckDefinition(interval=Duration(0), ttl=Duration(0)))
INSTANCE = CheckServiceNode(Node(), SERVICE, [CHECK])


@pytest.mark.parametrize(("record", "view"), [(HealthCheck, CheckView), (NodeService, ServiceView), (Proxy, ProxyView)])
def test_views_have_all_fields_of_their_records(record: type[Record], view: type[Record]) -> None:
    assert set(record.__struct_fields__) - set(view.__struct_fields__) <= {"locally_registered_as_sidecar"}


def test_other_forms_of_a_service_have_all_its_fields() -> None:
    """A new field must reach each form, or be named here. "Add a field" in docs/contributing/formats.md lists the places."""
    stored = set(NodeService.__struct_fields__) - {"locally_registered_as_sidecar"}
    assert stored - set(AgentService.__struct_fields__) == {"create_index", "modify_index", "peer_name"}
    renamed = {
        "service": "service_name",
        "create_index": "create_index",
        "modify_index": "modify_index",
        "peer_name": "peer_name",
    }
    assert {name for name in stored if renamed.get(name, f"service_{name}") not in ServiceNode.__struct_fields__} == {"ai"}


def test_empty_fields_are_shown_and_omitted_as_in_consul() -> None:
    shown = json.loads(to_json(INSTANCE))
    service, (check,) = shown["Service"], shown["Checks"]
    assert (service["PeerName"], service["Proxy"]["Mode"]) == ("", "")
    assert "Port" not in service
    assert "Config" not in service["Proxy"]["Upstreams"][0]
    assert (check["Interval"], check["Timeout"], check["ExposedPort"], check["Definition"]) == ("10s", "", 0, {})


@pytest.mark.parametrize("count", [1, 100])
def test_records_are_presented_at_any_depth_and_in_long_responses(count: int) -> None:
    for value in (
        {"w": [INSTANCE] * count},
        [NodeInfo(services=[SERVICE] * count)],
        NodeServices(services={str(number): SERVICE for number in range(count)}),
        TxnResponse(results=[TxnResult(), *[TxnResult(service=SERVICE)] * count]),
    ):
        assert b"".join(asyncio.run(encode_json(value))).count(to_json(SERVICE)) == count


@pytest.mark.parametrize(
    ("expression", "matches"),
    [
        ('Service.PeerName == "" and Node.PeerName == "" and Checks.PeerName == ""', True),
        ('Service.PeerName == "other"', False),
        ('Service.PeerName != "other"', True),
        ('Checks.Interval == "10s" and Checks.Timeout == "" and Checks.ExposedPort == 0', True),
        ('Checks.Interval == "5s"', False),
        ('Service.Proxy.Mode == ""', True),
    ],
)
def test_filters_select_by_the_added_fields(expression: str, matches: bool) -> None:
    assert compile_filter(expression, CheckServiceNode)(INSTANCE) is matches
