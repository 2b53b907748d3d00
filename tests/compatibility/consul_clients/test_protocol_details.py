"""Protocol details that break clients, one numbered row each. The docstrings name the clients that depend on them.

Source: the requests that these clients send, and how they read the responses.
"""

import json
from collections.abc import Iterator
from contextlib import closing
from email.message import Message
from http.client import HTTPConnection
from typing import Any

import pytest

from discovery.testing import Agent, ApiError, run_agent
from tests.framework.waiting import until

UNKNOWN_ID = "00000000-1111-2222-3333-444444444444"


@pytest.fixture(scope="module")
def agent() -> Iterator[Agent]:
    with run_agent({"node_meta": {"a": "1", "b": "2"}, "limits": {"txn_max_req_len": 2**20}}) as agent:
        register(agent, "web", Tags=["x", "y"])
        agent.request("PUT", "/v1/kv/tree/leaf", "1")
        yield agent


@pytest.fixture(scope="module")
def protected() -> Iterator[Agent]:
    """Run an agent with ACLs."""
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": "management"}}
    with run_agent({"acl": acl, "translate_wan_addrs": True}) as agent:
        yield agent


def send(agent: Agent, method: str, path: str, body: str = "", headers: dict | None = None) -> tuple[int, Message, str]:
    """Return the status, headers and body of the response to a request without a default token or content type."""
    with closing(HTTPConnection(agent.host, agent.ports.http, timeout=30)) as connection:
        connection.request(method, path, body or None, headers or {})
        response = connection.getresponse()
        return response.status, response.headers, response.read().decode()


def register(agent: Agent, name: str, **fields: object) -> Any:
    """Register a service, and return its entry in the health list."""
    agent.request("PUT", "/v1/agent/service/register", {"Name": name, **fields})
    return until(lambda: agent.request("GET", f"/v1/health/service/{name}"), f"{name} in the catalog")[0]


def read_index(agent: Agent, path: str) -> int:
    return int(send(agent, "GET", path)[1]["X-Consul-Index"])


READS = [
    "kv/tree/leaf", "kv/absent", "catalog/services", "catalog/nodes", "catalog/service/web", "catalog/node/absent",
    "health/service/web", "health/service/absent", "health/checks/absent", "health/state/any", "session/list", "query",
    "coordinate/nodes", "config/service-defaults",
]  # fmt: skip


@pytest.mark.parametrize("path", READS)
def test_row_1_headers_of_reads_can_be_parsed(agent: Agent, path: str) -> None:
    """The Go client stops at the first header that is not an unsigned integer. Repeated requests use the response cache."""
    for query in ("", "?stale", "?consistent") * 2:
        headers = send(agent, "GET", f"/v1/{path}{query}")[1]
        assert headers["X-Consul-Index"].isdecimal()
        assert headers["X-Consul-LastContact"].isdecimal()
        assert headers["X-Consul-KnownLeader"] == "true"


def test_row_1_headers_describe_cache_and_content(agent: Agent) -> None:
    first, second = (send(agent, "GET", "/v1/health/service/uncached?cached")[1] for _ in range(2))
    assert (first["X-Cache"], second["X-Cache"], second["Age"].isdecimal()) == ("MISS", "HIT", True)
    _, headers, body = send(agent, "GET", "/v1/agent/service/web")
    assert headers["X-Consul-ContentHash"] == json.loads(body)["ContentHash"]


def test_row_1_headers_describe_access_control_and_backend(protected: Agent) -> None:
    token = protected.request("PUT", "/v1/acl/token", {})["SecretID"]
    headers = send(protected, "GET", "/v1/health/service/consul", headers={"X-Consul-Token": token})[1]
    assert headers["X-Consul-Default-ACL-Policy"] == "deny"
    assert headers["X-Consul-Results-Filtered-By-ACLs"] == "true"
    assert headers["X-Consul-Translate-Addresses"] == "true"
    assert headers["X-Consul-Query-Backend"] == "blocking-query"


@pytest.mark.parametrize(
    "query",
    [
        "index=1&wait=120000ms", "index=1&wait=30s", "index=1&wait=9.98s", "passing=1", "passing=True", "tag=x&tag=y",
        "node-meta=a:1&node-meta=b:2", "near=_agent", "filter=x+in+Service.Tags", "ns=", "partition=", "partition=default",
        "peer=", "merge-central-config", "cached",
    ],
)  # fmt: skip
def test_row_2_parameters_are_accepted_in_all_forms(agent: Agent, query: str) -> None:
    assert len(agent.request("GET", f"/v1/health/service/web?{query}")) == 1


@pytest.mark.parametrize("query", ["tag=x&tag=z", "tag=z&tag=x", "node-meta=a:1&node-meta=b:3", "filter=z+in+Service.Tags"])
def test_row_2_parameters_must_all_match(agent: Agent, query: str) -> None:
    assert agent.request("GET", f"/v1/health/service/web?{query}") == []


@pytest.mark.parametrize("value", ["", "=", "=1", "=True"])
def test_row_2_parameters_are_flags_with_any_value(agent: Agent, value: str) -> None:
    assert send(agent, "GET", f"/v1/catalog/nodes?stale{value}")[1]["X-Consul-Effective-Consistency"] == "stale"
    assert agent.request("GET", f"/v1/kv/tree?keys{value}") == ["tree/leaf"]
    assert agent.request("GET", f"/v1/kv/tree?recurse{value}")[0]["Key"] == "tree/leaf"


@pytest.mark.parametrize("content_type", ["", "application/json", "application/x-www-form-urlencoded", "text/plain"])
def test_row_3_methods_accept_bodies_of_any_content_type(agent: Agent, content_type: str) -> None:
    """Salt sends `{}` where no body is needed."""
    headers = {"Content-Type": content_type} if content_type else {}
    assert send(agent, "PUT", "/v1/agent/check/register", '{"Name": "typed", "TTL": "1h"}', headers)[0] == 200
    assert send(agent, "PUT", "/v1/agent/check/pass/typed", "{}", headers)[0] == 200
    assert json.loads(send(agent, "GET", "/v1/agent/checks", "{}", headers)[2])["typed"]["Status"] == "passing"
    assert send(agent, "PUT", "/v1/agent/check/deregister/typed", "{}", headers)[0] == 200


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize("path", ["check/pass", "check/fail", "check/deregister", "service/deregister"])
def test_row_3_methods_of_old_clients_are_refused_as_by_consul(agent: Agent, method: str, path: str) -> None:
    status, headers, _ = send(agent, method, f"/v1/agent/{path}/web")
    assert (status, headers["Allow"]) == (405, "OPTIONS,PUT")


def test_row_3_methods_include_delete_with_cas(agent: Agent) -> None:
    agent.request("PUT", "/v1/kv/cas", "1")
    index = agent.request("GET", "/v1/kv/cas")[0]["ModifyIndex"]
    assert [agent.request("DELETE", f"/v1/kv/cas?cas={each}") for each in (index - 1, index)] == [False, True]
    assert send(agent, "GET", "/v1/kv/cas")[0] == 404


def test_row_4_percent_encoded_keys_and_ids_are_decoded_once(agent: Agent) -> None:
    """The npm client encodes whole keys, and Patroni the slash in its service IDs."""
    agent.request("PUT", "/v1/kv/a%2Fb%252F%3F+", "1")
    assert agent.request("GET", "/v1/kv/a%2F?keys") == ["a/b%2F?+"]
    register(agent, "patroni", ID="scope/name", Check={"TTL": "1h"})
    agent.request("PUT", "/v1/agent/check/pass/service%3Ascope%2Fname")
    assert agent.request("GET", "/v1/agent/service/scope%2Fname")["ID"] == "scope/name"
    agent.request("PUT", "/v1/agent/service/deregister/scope%2Fname")
    assert "scope/name" not in agent.request("GET", "/v1/agent/services")


@pytest.mark.parametrize("query", ["", "?tag=t", "?stale", "?near=_agent"])
def test_row_5_order_is_equal_in_catalog_and_health(agent: Agent, query: str) -> None:
    """Traefik 2 combines both lists by position."""
    for node in ("n2", "N3", "n10", "n1"):
        for service_id in ("b", "C", "a"):
            service = {"ID": service_id, "Service": "ordered", "Tags": ["t"]}
            agent.request("PUT", "/v1/catalog/register", {"Node": node, "Address": "10.0.0.1", "Service": service})
    catalog, health = (agent.request("GET", f"/v1/{kind}/service/ordered{query}") for kind in ("catalog", "health"))
    assert len(catalog) == 12
    assert [(row["Node"], row["ServiceID"]) for row in catalog] == [(row["Node"]["Node"], row["Service"]["ID"]) for row in health]


@pytest.mark.parametrize(
    ("path", "body", "status", "text"),
    [
        ("session/create", {"TTL": "1s"}, 500, "Invalid Session TTL"),
        ("session/create", {"Node": "absent"}, 500, "Missing node registration"),
        ("session/create", {"NodeChecks": ["absent"]}, 500, "Missing check 'absent' registration"),
        (f"kv/lock?acquire={UNKNOWN_ID}", "", 500, "invalid session"),
        (f"session/renew/{UNKNOWN_ID}", "", 404, "not found"),
        ("acl/token", {}, 401, "ACL support disabled"),
        pytest.param("kv/large", "x" * (512 * 1024 + 1), 413, "too large, max size", id="large value"),
        ("txn", [{"KV": {"Verb": "set", "Key": "large", "Value": "eHh4" * 180_000}}], 413, "is too large"),
    ],
)
def test_row_6_error_texts_have_their_status(agent: Agent, path: str, body: object, status: int, text: str) -> None:
    """Patroni, Vault and py-consul match these. Only releases before 1.8.7 say "Value exceeds" for a large value."""
    with pytest.raises(ApiError, match=text) as caught:
        agent.request("PUT", f"/v1/{path}", body)
    assert caught.value.status == status


def test_session_with_a_malformed_id_counts_as_destroyed(agent: Agent) -> None:
    assert agent.request("PUT", "/v1/session/destroy/nonsense") is True


def test_row_6_error_texts_name_unknown_tokens(protected: Agent) -> None:
    status, _, text = send(protected, "GET", "/v1/acl/token/self", headers={"X-Consul-Token": UNKNOWN_ID})
    assert (status, "ACL not found" in text) == (403, True)


def test_row_6_absent_key_differs_from_empty_value(agent: Agent) -> None:
    assert send(agent, "GET", "/v1/kv/empty")[0] == 404
    agent.request("PUT", "/v1/kv/empty")
    assert agent.request("GET", "/v1/kv/empty")[0]["Value"] is None


@pytest.mark.parametrize(
    ("meta", "tagged"), [("meta", "tagged_addresses"), ("Meta", "TaggedAddresses"), ("META", "taggedaddresses")]
)
def test_row_7_case_of_input_keys_is_ignored(agent: Agent, meta: str, tagged: str) -> None:
    fields = {meta: {"Key": "v"}, tagged: {"wan": {"address": "10.0.0.2", "port": 1}}}
    agent.request("PUT", "/v1/agent/service/register", {"name": "case", **fields})
    service = agent.request("GET", "/v1/agent/service/case")
    assert (service["Meta"], service["TaggedAddresses"]["wan"]) == ({"Key": "v"}, {"Address": "10.0.0.2", "Port": 1})


@pytest.mark.parametrize("duration", ["100ms", 100_000_000])
def test_row_7_durations_are_text_or_nanoseconds(agent: Agent, duration: object) -> None:
    register(agent, f"fast-{duration}", check={"tcp": f"{agent.host}:{agent.ports.http}", "interval": duration})
    until(lambda: agent.request("GET", f"/v1/health/service/fast-{duration}?passing"), "the check to pass")
    session = agent.request("PUT", "/v1/session/create", {"lockdelay": duration})["ID"]
    assert agent.request("GET", f"/v1/session/info/{session}")[0]["LockDelay"] == 100_000_000


@pytest.mark.parametrize(("name", "address"), [("bare", ""), ("addressed", "10.0.0.3")])
def test_row_8_empty_fields_are_not_absent(agent: Agent, name: str, address: str) -> None:
    """APISIX uses `ServiceAddress` without a test."""
    health = register(agent, name, Address=address)["Service"]
    assert (health["Tags"], health["Address"]) == ([], address)
    catalog = agent.request("GET", f"/v1/catalog/service/{name}")[0]
    assert (catalog["ServiceTags"], catalog["ServiceMeta"], catalog["ServiceAddress"]) == ([], {}, address)
    local = agent.request("GET", "/v1/agent/services")[name]
    assert (local["Tags"], local["Meta"], local["Address"]) == ([], {}, address)


def test_row_9_index_is_never_zero_also_after_restore(agent: Agent) -> None:
    assert all(read_index(agent, f"/v1/{path}") > 0 for path in READS)
    snapshot = agent.request("GET", "/v1/snapshot")
    agent.request("PUT", "/v1/kv/later", "1")
    index = read_index(agent, "/v1/kv/later")
    agent.request("PUT", "/v1/snapshot", snapshot)
    assert read_index(agent, "/v1/kv/later") not in (0, index)
    assert all(read_index(agent, f"/v1/{path}") > 0 for path in READS)


@pytest.mark.parametrize("path", ["/v1/catalog/services", "/v1/health/service/indexed"])
def test_row_9_index_grows_with_each_change(agent: Agent, path: str) -> None:
    """Prometheus ignores a response with the previous index."""
    node = {"Node": "indexed", "Address": "10.0.0.4"}
    changes = [("register", {**node, "Service": {"Service": "indexed", "Tags": [tag]}}) for tag in "ab"]
    for action, body in [*changes, ("deregister", node)]:
        index = read_index(agent, path)
        agent.request("PUT", f"/v1/catalog/{action}", body)
        assert read_index(agent, path) > index


def test_row_10_agent_self_has_fields_that_clients_read(agent: Agent) -> None:
    """These are read by py-consul, Prometheus, Vault and Patroni, in this order."""
    info = agent.request("GET", "/v1/agent/self")
    assert set(info) == {"Member", "xDS", "Stats", "Config", "Coord", "DebugConfig", "Meta"}
    assert info["Config"]["Datacenter"] == "dc1"
    assert info["Member"]["Addr"] == agent.host
    assert info["DebugConfig"]["SessionTTLMin"] == "10s"


def test_row_11_registration_is_visible_without_periodic_sync(agent: Agent) -> None:
    """The periodic sync comes only once a minute.

    `tests/unit/local/test_anti_entropy.py` shows in virtual time that there is no delay.
    """
    for name in ("prompt-1", "prompt-2"):
        assert register(agent, name)["Service"]["Service"] == name


def test_row_11_maintenance_checks_have_fixed_ids(protected: Agent) -> None:
    protected.request("PUT", "/v1/agent/service/register", {"Name": "db", "ID": "db1"})
    protected.request("PUT", "/v1/agent/service/maintenance/db1?enable=true")
    protected.request("PUT", "/v1/agent/maintenance?enable=true")
    statuses = {key: check["Status"] for key, check in protected.request("GET", "/v1/agent/checks").items()}
    assert statuses == {"_node_maintenance": "critical", "_service_maintenance:db1": "critical"}


def test_row_12_check_status_is_always_a_known_one(agent: Agent) -> None:
    """Any other status makes consul-template fail."""
    register(agent, "new", Check={"TTL": "1h"})
    agent.request("PUT", "/v1/catalog/register", {"Node": "external", "Address": "10.0.0.5", "Check": {"Name": "no-status"}})
    assert send(agent, "PUT", "/v1/agent/check/update/service:new", '{"Status": "unknown"}')[0] == 400
    assert send(agent, "PUT", "/v1/agent/check/register", '{"Name": "c", "TTL": "1h", "Status": "unknown"}')[0] == 400
    assert {check["Status"] for check in agent.request("GET", "/v1/health/state/any")} == {"passing", "critical"}
