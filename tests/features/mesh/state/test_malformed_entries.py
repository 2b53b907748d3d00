"""A backup may have entries with values of the wrong type. They must not disturb other services, and can be written again."""

from typing import Any, Final

import pytest

from discovery.base.errors import InvalidRequest
from discovery.features.mesh.chains.records import ChainOverrides
from discovery.features.mesh.entries.admission import list_rules
from discovery.features.mesh.entry_sizes import find_oversized
from discovery.features.mesh.state import State as MeshState
from discovery.validation.problems import refuse_added
from tests.unit.state.store_helpers import StoreHarness, config_entry

CHAINS: Final = [
    ("service-router", {"Routes": [{"Match": {"HTTP": {"PathPrefix": 5}}}]}),
    ("service-splitter", {"Splits": [None]}),
    ("service-resolver", {"Failover": {"*": 5}}),
]
OTHERS: Final = [
    ("service-defaults", {"UpstreamConfig": 5}),
    ("ingress-gateway", {"Listeners": [5]}),
    ("ingress-gateway", {"Listeners": [{"Protocol": "http", "Services": [{"Name": None}]}]}),
    ("terminating-gateway", {"Services": "x"}),
    ("api-gateway", {"Listeners": 5}),
    ("http-route", {"Rules": 5}),
]


def load(kind: str, fields: dict[str, Any]) -> MeshState:
    state = StoreHarness().store.feature(MeshState)
    entries = [
        {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
        {"Kind": kind, "Name": "a", **fields},
    ]
    state.sections()["config_entries"].load([{**each, "CreateIndex": 1, "ModifyIndex": 1} for each in entries])
    return state


@pytest.mark.parametrize(("kind", "fields"), CHAINS)
def test_chain_with_a_malformed_entry_is_invalid(kind: str, fields: dict[str, Any]) -> None:
    # After any other error, a gateway would wait for this chain, and serve none of its services.
    with pytest.raises(InvalidRequest, match='discovery chain "a" has a malformed entry'):
        load(kind, fields).chains.compile("a", "dc1", ChainOverrides(), "example.consul")


@pytest.mark.parametrize(("kind", "fields"), CHAINS + OTHERS)
def test_malformed_entry_does_not_disturb_others_and_can_be_replaced(kind: str, fields: dict[str, Any]) -> None:
    state = load(kind, fields)
    entries = state.chains.entries
    assert not any(excess for _, _, excess in find_oversized(entries.table.rows, "dc1"))
    assert entries.gateways_of("ingress-gateway", "b") == entries.gateways_of("terminating-gateway", "b") == []
    repaired: dict[str, Any] = {"Splits": [{"Weight": 100}]} if kind == "service-splitter" else {}
    for change in (config_entry("service-defaults", "b", Protocol="tcp"), config_entry(kind, "a", **repaired)):
        for rule in list_rules(state, change.request):
            refuse_added(rule.after, rule.before)
