"""Parameters and paths mean what they say: no request changes more or other objects than it names."""

import pytest

from discovery.base.errors import InvalidRequest
from discovery.http.request.parameters import FLAGS, PARAMETERS
from discovery.http.request.query_string import Params
from discovery.model.agent import AgentService
from tests.unit.http.conftest import ApiHarness


@pytest.mark.parametrize("name", sorted(FLAGS))
def test_flag_of_a_write_is_on_or_off(name: str) -> None:
    assert name in Params(f"{name}=true&{name}=true")
    assert not any(name in Params(name + value) for value in ("=0", "=false", "=False", "=%66alse"))
    with pytest.raises(InvalidRequest, match=name):
        Params(f"{name}=false&{name}=true")


@pytest.mark.parametrize(
    ("names", "on", "off"),
    [
        ("expanded global keys logjson merge-central-config pretty raw recurse", ["", "1", "false", "0", "None"], []),
        ("stale consistent cached leader", ["", "1", "None"], ["false", "0"]),
        ("connect local-only pem", ["1", "true"], ["", "false"]),
        ("replace-existing-checks", ["", "true"], ["1", "True", "None"]),
    ],
)
def test_flag_of_a_read_has_the_meaning_that_programs_expect(names: str, on: list[str], off: list[str]) -> None:
    for name in names.split():
        assert [value for value in on + off if name in Params(f"{name}={value}", is_read=True)] == on


@pytest.mark.parametrize(
    ("target", "operation", "key"),
    [
        ("single?recurse=false", "delete", "single"),
        ("single?recurse=0&cas=4", "delete-cas", "single"),
        ("a/b%09", "delete", "a/b\t"),
    ],
)
async def test_delete_affects_the_named_key(api: ApiHarness, target: str, operation: str, key: str) -> None:
    assert (await api.request("DELETE", f"/v1/kv/{target}")).status == 200
    assert (api.delegate.last_request.op, api.delegate.last_request.dir_ent.key) == (operation, key)


@pytest.mark.parametrize(
    "line",
    [
        "DELETE /v1/kv?recurse",
        "DELETE /v1/kv%2F?recurse",
        "DELETE /v1//kv/?recurse",
        "DELETE /v1/x/../kv/?recurse",
        "DELETE /v1/kv/?recurse=false",
        "DELETE /v1/kv/a?recurse&recurse=false",
        "DELETE /v1/kv/a?cas=1&cas=2",
        "DELETE /v1/kv/a?dc=dc1&dc=dc2",
        "DELETE /v1/kv/a?cas",
        "DELETE /v1/kv/a?release=",
        "DELETE /v1/query/a?cas=1",
        "PUT /v1/kv/a?release=",
        "PUT /v1/agent/check/deregister",
        "GET /v1/kv/a?index=1&wait=-1s",
        "GET /v1/kv/a?index=\u00b2",
        "GET /v1/health/service/a?passing=maybe",
        "DELETE /v1/kv/a?recurse=None",
        "PUT /v1/event/fire//a",
        "PUT /v1/session/destroy/./a",
    ],
)
async def test_unclear_request_gets_400_and_is_not_executed(api: ApiHarness, line: str) -> None:
    method, target = line.split()
    assert ((await api.request(method, target)).status, api.delegate.calls, api.services.calls) == (400, [], [])


@pytest.mark.parametrize(
    ("line", "body"),
    [
        ("PUT config?cas=", {"Kind": "service-defaults", "Name": "web"}),
        ("PUT operator/autopilot/configuration?cas=", {}),
        ("PUT config", {"Kind": "service-defaults", "Name": ".."}),
        ("PUT txn", [{"KV": {"Verb": "set", "Key": "/a"}}]),
        ("PUT txn", [{"KV": {"Verb": "cas", "Key": "a/./b"}}]),
        ("PUT agent/service/register", {"Name": "web", "ID": "a/../b"}),
        ("PUT agent/service/register", {"Name": "web", "Check": {"CheckID": ".", "TTL": "1s"}}),
        ("PUT agent/check/register", {"Name": "a\0", "TTL": "1s"}),
        ("PUT catalog/register", {"Node": "..", "Address": "a"}),
        ("PUT catalog/register/bulk", [{"Node": "..", "Address": "a"}]),
        ("POST query", {"Name": "..", "Service": {"Service": "web"}}),
        ("POST operator/keyring", {"Key": "?"}),
    ],
)
async def test_empty_condition_or_unusable_name_gets_400(api: ApiHarness, line: str, body: object) -> None:
    method, target = line.split()
    assert ((await api.request(method, f"/v1/{target}", body)).status, api.services.calls) == (400, [])
    # A stored key with such a name may be changed, so the handler looks for it.
    assert {name for name, _ in api.delegate.calls} <= ({"KVS.Get"} if target == "txn" else set())


@pytest.mark.parametrize(
    ("escaped", "name"), [("probe_https://app.example.test",) * 2, ("a%C2%A0b", "a\xa0b"), ("/a/",) * 2, ("register",) * 2]
)
async def test_service_is_read_and_removed_by_its_id(api: ApiHarness, escaped: str, name: str) -> None:
    api.services.by_id = {name: AgentService(id=name, service="web")}
    assert (await api.get(f"/v1/agent/service/{escaped}")).json()["ID"] == name
    assert (await api.put(f"/v1/agent/service/deregister/{escaped}")).status == 200
    assert api.services.calls == [("remove_service", name)]


@pytest.mark.parametrize("name", [name for name, each in PARAMETERS.items() if "items" in each.schema and not each.name])
def test_parameter_that_is_documented_as_a_list_accepts_several_values(name: str) -> None:
    assert Params(f"{name}=a&{name}=b").get_all(name) == ["a", "b"]
