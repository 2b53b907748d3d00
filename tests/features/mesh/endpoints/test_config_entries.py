"""Endpoints of config entries."""

from typing import Any

import pytest

from discovery.features.mesh.schema import CONFIG_ENTRY_APPLY, CONFIG_ENTRY_LIST
from discovery.model.rpc import methods
from discovery.model.rpc.requests import IndexedConfigEntries
from tests.unit.http.conftest import ApiHarness
from tests.unit.http.fakes import META


@pytest.fixture(autouse=True)
def default_replies(api: ApiHarness) -> None:
    api.delegate.replies |= {
        CONFIG_ENTRY_APPLY: True,
        methods.CONFIG_ENTRY_GET: IndexedConfigEntries(**META),
        CONFIG_ENTRY_LIST: IndexedConfigEntries(entries=[{"Kind": "service-defaults"}], **META),
    }


@pytest.mark.parametrize(
    ("body", "entry"),
    [
        (
            {"kind": "service-defaults", "name": "w", "protocol": "http", "mesh_gateway": {"mode": "local"}},
            {"Kind": "service-defaults", "Name": "w", "Protocol": "http", "MeshGateway": {"Mode": "local"}, "Expose": {}},
        ),
        (
            {"Kind": "proxy-defaults", "Name": "other", "Config": {"a": 1}},
            {"Kind": "proxy-defaults", "Name": "other", "Config": {"a": 1}, "MeshGateway": {}, "Expose": {}},
        ),
        (
            {"Kind": "service-resolver", "Name": "w", "ConnectTimeout": "3s", "Subsets": {"v1": {"Filter": "f"}}},
            {"Kind": "service-resolver", "Name": "w", "ConnectTimeout": "3s", "Subsets": {"v1": {"Filter": "f"}}},
        ),
        (
            {"Kind": "service-splitter", "Name": "w", "Splits": [{"weight": 90, "service_subset": "v1"}, {"Weight": 9.5}]},
            {"Kind": "service-splitter", "Name": "w", "Splits": [{"Weight": 90, "ServiceSubset": "v1"}, {"Weight": 9.5}]},
        ),
        (
            {"Kind": "ingress-gateway", "Name": "g", "Listeners": [{"Port": 1, "Protocol": "tcp", "Services": [{"Name": "w"}]}]},
            {
                "Kind": "ingress-gateway", "Name": "g", "TLS": {"Enabled": False},
                "Listeners": [{"Port": 1, "Protocol": "tcp", "Services": [{"Name": "w", "Hosts": None}]}],
            },
        ),
    ],
)  # fmt: skip
async def test_config_entry_is_normalized(api: ApiHarness, body: Any, entry: dict[str, Any]) -> None:
    assert (await api.put("/v1/config", body)).text == "true"
    assert (api.delegate.last_request.op, api.delegate.last_request.entry) == ("upsert", entry)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"Protocol": 5}, {"Protocol": "5"}),
        ({"Protocol": True}, {"Protocol": "1"}),
        ({"Protocol": 1e6}, {"Protocol": "1000000"}),
        ({"Protocol": 2.5}, {"Protocol": "2.5"}),
        ({"Protocol": ["http"]}, {"Protocol": "http"}),
        ({"Meta": {"a": 5}}, {"Meta": {"a": "5"}}),
        ({"Expose": [{"Checks": "t"}]}, {"Expose": {"Checks": True}}),
        ({"Expose": {"Checks": 0}}, {"Expose": {}}),
        ({"expose": {"paths": {"path": "/x", "listener_port": "0x10", "local_path_port": 7.9}}},
         {"Expose": {"Paths": [{"Path": "/x", "ListenerPort": 16, "LocalPathPort": 7, "ParsedFromCheck": False}]}}),
        ({"Kind": "service-splitter", "Splits": {"Weight": "99.5"}}, {"Splits": [{"Weight": 99.5}]}),
        ({"Kind": "service-resolver", "Subsets": [{"v1": {}}, {"v2": {"OnlyPassing": "1"}}]},
         {"Subsets": {"v1": {}, "v2": {"OnlyPassing": True}}}),
        ({"Kind": "service-resolver", "Failover": {"*": {"Datacenters": "dc2"}}}, {"Failover": {"*": {"Datacenters": ["dc2"]}}}),
        ({"Kind": "service-resolver", "Subsets": []}, {}),
    ],
)  # fmt: skip
async def test_config_entry_values_are_converted_to_field_types(
    api: ApiHarness, fields: dict[str, Any], expected: dict[str, Any]
) -> None:
    response = await api.put("/v1/config", {"Kind": "service-defaults", "Name": "w"} | fields)
    assert response.text == "true"
    entry = api.delegate.last_request.entry
    assert {name: entry[name] for name in expected} == expected


@pytest.mark.parametrize(
    "fields",
    [
        {"Protocol": ["a", "b"]},
        {"Protocol": {"a": "b", "c": {}}},
        {"Expose": []},
        {"Expose": "x"},
        {"Expose": {"Checks": "bogus"}},
        {"Expose": {"Paths": [{"ListenerPort": ""}]}},
        {"Expose": {"Paths": [{"ListenerPort": "x"}]}},
        {"Kind": "service-splitter", "Splits": [{"Weight": "x"}]},
        {"Kind": "service-resolver", "ConnectTimeout": ""},
    ],
)
async def test_config_entry_with_inconvertible_value_is_rejected(api: ApiHarness, fields: dict[str, Any]) -> None:
    response = await api.put("/v1/config", {"Kind": "service-defaults", "Name": "w"} | fields)
    assert (response.status, response.text.startswith("Request decoding failed: ")) == (400, True)


async def test_config_entry_check_and_set_accepts_index_zero(api: ApiHarness) -> None:
    await api.put("/v1/config?cas=0", {"Kind": "service-defaults", "Name": "w"})
    assert (api.delegate.last_request.op, api.delegate.last_request.cas) == ("upsert-cas", 0)


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b"", "EOF"),
        (b"[]", "'' expected a map, got 'slice'"),
        (b'{"Kind": 5}', "Kind value in payload is not a string"),
        (
            {"Kind": "service-router", "Name": "w", "Routes": [{"Mach": {}}], "Namespace": "n", "connect": 1},
            '3 errors occurred:\n\t* invalid config key "Routes[0].Mach"\n\t* invalid config key "Namespace", namespaces are a '
            'consul enterprise feature\n\t* invalid config key "connect"\n\n',
        ),
        (b"null", "Payload does not contain a kind/Kind key at the top level"),
        ({"Name": "w"}, "Payload does not contain a kind/Kind key at the top level"),
        ({"Kind": "bogus"}, "invalid config entry kind: bogus"),
        ({"Kind": "service-defaults", "Bogus": 1}, '1 error occurred:\n\t* invalid config key "Bogus"\n\n'),
    ],
)
async def test_invalid_config_entry_returns_consul_error(api: ApiHarness, body: Any, text: str) -> None:
    response = await api.put("/v1/config", body)
    assert (response.status, response.text) == (400, f"Request decoding failed: {text}")


async def test_config_entries_are_read_and_listed(api: ApiHarness) -> None:
    missing = await api.get("/v1/config/service-defaults/w")
    assert (missing.status, missing.text) == (404, 'Config entry not found for "service-defaults" / "w"')
    assert missing.headers["X-Consul-Index"] == "7"
    assert len((await api.get("/v1/config/service-defaults")).json()) == 1
    assert len((await api.get("/v1/config/")).json()) == 1
    bad = await api.get("/v1/config/bogus")
    assert (bad.status, bad.text) == (400, "invalid config entry kind: bogus")


async def test_config_entry_is_deleted_conditionally(api: ApiHarness) -> None:
    assert (await api.request("DELETE", "/v1/config/service-defaults/w")).text == "{}"
    assert api.delegate.last_request.op == "delete"
    for succeeded in (True, False):
        api.delegate.replies[CONFIG_ENTRY_APPLY] = succeeded
        assert (await api.request("DELETE", "/v1/config/service-defaults/w?cas=7")).text == str(succeeded).lower()
        assert (api.delegate.last_request.op, api.delegate.last_request.cas) == ("delete-cas", 7)
    assert (await api.request("DELETE", "/v1/config/service-defaults/w?cas=x")).status == 400
    missing = await api.request("DELETE", "/v1/config/service-defaults")
    assert (missing.status, missing.text) == (404, "Must provide both a kind and name to delete")
