"""Requests that Consul accepts although they are not exact: unclean paths, unusual flags, and parameters that it ignores."""

import json
from collections.abc import Iterator
from urllib.parse import quote

import pytest

from tests.framework.agents import Agent, Cluster, running

from .raw_requests import ROOT_TOKEN, run, send

DEFAULT_TOKEN = "11111111-1111-1111-1111-111111111111"


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    """Yield a client agent of a cluster with ACLs."""
    tokens = f'initial_management = "{ROOT_TOKEN}" agent = "{ROOT_TOKEN}" default = "{DEFAULT_TOKEN}"'
    flags = (f'-hcl=connect {{ enabled = true }} acl {{ enabled = true default_policy = "deny" tokens {{ {tokens} }} }}', "-ui")
    with running(Cluster(tmp_path_factory.mktemp("lenient"), 1, clients=1, flags=flags)) as cluster:
        (client,) = cluster.clients
        for line, body in [
            ("PUT acl/token", {"SecretID": DEFAULT_TOKEN, "Description": "wanted", "Policies": [{"Name": "global-management"}]}),
            ("PUT kv/app/db/host", 1),
            ("PUT catalog/register", {"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "web"}}),
            ("PUT agent/service/register", {"Name": "own"}),
            ("PUT config", {"Kind": "service-defaults", "Name": "web"}),
            ("PUT session/create", {"Name": "wanted", "Node": "n", "NodeChecks": []}),
            ("POST query", {"Name": "wanted", "Service": {"Service": "web"}}),
        ]:
            assert send(client, line, body).status == 200, line
        yield client


@pytest.mark.parametrize(
    "target",
    [
        "kv/app|db/host",
        "kv|app/db/host?raw",
        "kv|app/?recurse",
        "kv/app|?keys",
        "kv/app|db/host?index=1000000&wait=10m",
        "health/service|web",
        "health/node|n",
        "catalog/node|n",
        "catalog/node-services|n",
        "catalog/service|web?cached",
        "session/node|n",
        "query|wanted/execute",
        "query/wanted|execute",
        "agent/health/service/name|own",
        "agent/connect/ca/leaf|own",
        "acl/token|self",
        "acl/policy/name|global-management",
        "config/service-defaults|web",
        "config|service-defaults",
        "discovery-chain|web",
    ],
)
def test_read_of_an_unclean_path_is_redirected(agent: Agent, target: str) -> None:
    for slash in ("//", "/./", "/x/../", "/%2F"):
        response = send(agent, "GET " + target.replace("|", slash))
        assert (response.status, response.headers.get("Location")) == (301, "/v1/" + target.replace("|", "/")), slash


def test_stored_name_does_not_capture_a_redirected_read(agent: Agent) -> None:
    for line, body, target in [
        ("PUT catalog/register", {"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "/db"}}, "health/service//db"),
        ("PUT config", {"Kind": "service-defaults", "Name": "/db"}, "config/service-defaults//db"),
    ]:
        assert send(agent, line, body).status == 200
        assert send(agent, f"GET {target}").headers.get("Location") == "/v1/" + target.replace("//", "/")
    assert send(agent, "DELETE config/service-defaults/%2Fdb").status == 200
    assert b"/db" not in send(agent, "GET config/service-defaults").body


@pytest.mark.parametrize("name", ["https://a.test/", "//a", "a//"])
def test_service_and_check_ids_are_taken_literally(agent: Agent, name: str) -> None:
    service = {"Name": "probe", "ID": name, "Check": {"CheckID": name, "TTL": "1h"}}
    assert send(agent, "PUT agent/service/register", service).status == 200
    for line in ("PUT check/pass", "GET service", "GET health/service/id", "PUT check/deregister", "PUT service/deregister"):
        method, route = line.split()
        assert send(agent, f"{method} agent/{route}/{name}").status == 200, line
    assert send(agent, f"GET agent/service/{name}").status == 404


def test_commands_export_and_delete_keys_with_doubled_slashes(agent: Agent) -> None:
    entries = [{"key": key, "flags": 0, "value": "MQ=="} for key in ("old//a", "old//b/c", "old/a", "old/b/c")]
    assert run(agent, "kv", "import", json.dumps(entries)).code == 0
    assert json.loads(run(agent, "kv", "export", "old/").out) == entries
    assert 'list "old/"' in run(agent, "kv", "export", "old//b/").err
    assert "CAS failed" in run(agent, "kv", "delete", "-cas", "-modify-index=1", "old//a").err
    for arguments in (["old//a"], ["-recurse", "old//"]):
        assert run(agent, "kv", "delete", *arguments).code == 0
        assert "Nothing was deleted" in run(agent, "kv", "delete", *arguments).err
    assert json.loads(run(agent, "kv", "export", "old/").out) == entries[2:]


@pytest.mark.parametrize(
    "line",
    [
        "PUT kv/app//db/host",
        "PUT kv/app//db/host?cas=0",
        "DELETE kv//app/db/host",
        "DELETE kv/app//?recurse",
        "DELETE kv//?recurse",
        "DELETE kv/app/..?recurse",
        "DELETE config/service-defaults//web",
    ],
)
def test_write_to_an_unclean_path_is_rejected(agent: Agent, line: str) -> None:
    response = send(agent, line)
    assert (response.status, b"If you mean /v1/" in response.body) == (400, True)
    assert send(agent, "GET kv/app/db/host?raw").body == b"1"


@pytest.mark.parametrize("key", ["/a", "a/../b"])
def test_new_key_that_clients_cannot_name_is_refused(agent: Agent, key: str) -> None:
    assert send(agent, f"PUT kv/{key}").status == 400


def test_web_pages_accept_any_parameters(agent: Agent) -> None:
    assert agent.status_of("GET", "/ui/?filter=a&raw=x")[0] == 200


def test_command_follows_the_redirect(agent: Agent) -> None:
    assert run(agent, "kv", "get", "app//db/host") == (0, "1\n", "")


@pytest.mark.parametrize("value", ["false", "0", "None"])
def test_flags_of_a_read_of_keys_are_on_with_any_value(agent: Agent, value: str) -> None:
    for target in ("app?recurse", "app?keys", "app/db/host?raw"):
        response = send(agent, f"GET kv/{target}={value}")
        assert (response.status, response.body) == (200, send(agent, f"GET kv/{target}").body)
        assert "is on" in response.warning
    assert send(agent, f"GET kv/app/db/host?stale={value}&passing={value}&explain={value}").status == 200


@pytest.mark.parametrize(
    ("path", "field"),
    [("acl/tokens", "Description"), ("acl/policies", "Name"), ("session/list", "Name"), ("query", "Name")],
)
def test_filter_applies_to_lists_of_records(agent: Agent, path: str, field: str) -> None:
    rows = send(agent, f"GET {path}").json()
    for value in (rows[0][field], "other"):
        response = send(agent, f"GET {path}?filter=" + quote(f'{field} == "{value}"'))
        assert (response.json(), response.warning) == ([row for row in rows if row[field] == value], "")
    for name in rows[0]:
        for condition in ("== 1", "is empty", "contains a"):
            assert send(agent, f"GET {path}?filter=" + quote(f"{name} {condition}")).status in (200, 400), (name, condition)


def test_filter_that_does_not_fit_the_tokens_is_refused(agent: Agent) -> None:
    assert send(agent, "GET acl/tokens?filter=Descripton==wanted").status == 400


@pytest.mark.parametrize(
    ("path", "parameter"),
    [
        ("kv/app?recurse&", "filter=Service.Port==1"),
        ("kv/app?keys&", "filter=Key==a"),
        ("kv/app?recurse&", "separator=/"),
        ("catalog/service/web?", "passing"),
        ("catalog/nodes?", "tag=a"),
        ("catalog/datacenters?", "filter=a==b"),
        ("agent/services?", "node-meta=a:b"),
    ],
)
def test_ignored_narrowing_parameter_gets_a_warning(agent: Agent, path: str, parameter: str) -> None:
    plain, response = send(agent, f"GET {path}"), send(agent, f"GET {path}{parameter}")
    assert (response.status, response.body, plain.warning) == (200, plain.body, "")
    assert f"?{parameter.partition('=')[0]} has no effect" in response.warning


@pytest.mark.parametrize(
    ("headers", "query", "status"),
    [
        ({"X-Consul-Token": ROOT_TOKEN}, "", 200),
        ({"Authorization": f"Bearer {ROOT_TOKEN}"}, "", 200),
        ({"X-Consul-Token": ROOT_TOKEN, "Origin": "https://evil.example"}, "", 403),
        ({"X-Consul-Token": ROOT_TOKEN, "Sec-Fetch-Site": "cross-site"}, "", 403),
        ({}, "", 403),
        ({}, f"token={ROOT_TOKEN}", 403),
        ({"X-Consul-Token": DEFAULT_TOKEN}, "", 403),
        ({"X-Consul-Token": "anonymous"}, "", 403),
        ({"X-Consul-Token": "unknown"}, "", 403),
    ],
)
def test_page_behind_a_proxy_writes_only_with_a_token(agent: Agent, headers: dict[str, str], query: str, status: int) -> None:
    page = {"Host": "consul.example.com", "Origin": "https://consul.example.com"}
    response = send(agent, f"PUT kv/page?{query}", 1, page | headers)
    assert (response.status, response.body.startswith(b"Web pages")) == (status, status == 403)
