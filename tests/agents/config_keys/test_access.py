"""Keys of access control and of the audit log, as callers and operators see them."""

import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.framework.agents import Agent, current_back_end, run_agent
from tests.framework.operations.acls import MANAGEMENT, call, succeeds
from tests.framework.waiting import until

AGENT, DNS, METRICS, LATER = (f"{digit * 8}-7b3c-4d58-9e21-0c4b8f7a6d13" for digit in "1234")
effect_of = pytest.mark.effect_of


def protect(settings: str = "", tokens: str = "") -> str:
    return f'-hcl=acl {{ enabled = true default_policy = "deny" {settings} tokens {{ master = "{MANAGEMENT}" {tokens} }} }}'


def create_token(agent: Agent, name: str, rules: str, **fields: str) -> str:
    call(agent, "PUT", "acl/policy", {"Name": name, "Rules": rules})
    return str(call(agent, "PUT", "acl/token", {"Policies": [{"Name": name}], **fields})[1]["SecretID"])


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Agent]:
    initial = f'initial_tokens {{ agent = "{AGENT}" dns = "{DNS}" metrics = "{METRICS}" }}'
    with run_agent(tmp_path, "s", "-server", "-bootstrap", protect(f"enable_key_list_policy = true {initial}")) as agent:
        yield agent


@effect_of("acl.enabled", "acl.default_policy", "acl.tokens.master")
@effect_of("acl.initial_tokens.agent", "acl.initial_tokens.dns", "acl.initial_tokens.metrics")
def test_only_the_configured_secrets_have_permissions(server: Agent) -> None:
    secrets = ("", DNS, METRICS, AGENT, MANAGEMENT)
    register = partial(call, server, "PUT", "catalog/register", {"Node": "n", "Address": "198.51.100.1"})
    assert [secret for secret in secrets if register(token=secret)[0] == 200] == [AGENT, MANAGEMENT]
    assert call(server, "GET", "catalog/nodes", token="")[1] == []
    assert "n" in [node["Node"] for node in call(server, "GET", "catalog/nodes", token=DNS)[1]]
    assert not succeeds(server, "GET", "agent/metrics", DNS)
    assert succeeds(server, "GET", "agent/metrics", METRICS)


@effect_of("acl.enable_key_list_policy")
def test_listing_keys_needs_its_own_permission(server: Agent) -> None:
    reader, lister = (create_token(server, name, f'key_prefix "" {{ policy = "{name}" }}') for name in ("read", "list"))
    call(server, "PUT", "kv/a/b", 1)
    assert succeeds(server, "GET", "kv/a/b", reader)
    for path in ("kv/a/?keys", "kv/a/?recurse", "kv/a/?recurse&stale"):
        assert [call(server, "GET", path, token=secret)[0] for secret in (lister, reader)] == [200, 403]


@effect_of("acl.tokens.agent", "acl.tokens.dns", "acl.tokens.config_file_service_registration")
def test_client_agent_uses_each_token_for_its_purpose(server: Agent, tmp_path: Path) -> None:
    web = create_token(server, "web", 'service "web" { policy = "write" }')
    tokens = protect(tokens=f'agent = "{AGENT}" dns = "{DNS}" config_file_service_registration = "{web}"')
    with run_agent(tmp_path, "c", f"-retry-join={server.address}", tokens, '-hcl=services { name = "web" }') as client:
        until(lambda: call(server, "GET", "catalog/service/web")[1], "the service of the file")
        until(lambda: client.dns("web.service.consul").rr, "the address of the service")
        assert call(client, "GET", "catalog/service/web", token="")[1] == []
        # Only the agent's own token can write the coordinate of the node.
        until(lambda: succeeds(server, "GET", "coordinate/node/c", MANAGEMENT), "the coordinate of the node", 90)


@effect_of("acl.tokens.default")
def test_default_token_applies_to_http_and_dns(server: Agent, tmp_path: Path) -> None:
    with run_agent(tmp_path, "c", f"-retry-join={server.address}", protect(tokens=f'default = "{AGENT}"')) as client:
        assert len(client.http("GET", "/v1/catalog/nodes")) == 2
        assert client.dns("s.node.consul").rr
        assert client.status_of("PUT", "/v1/kv/a", b"1")[0] == 403


@pytest.mark.parametrize(
    "key",
    [pytest.param(key, marks=effect_of(f"acl.{key}")) for key in ("token_ttl", "policy_ttl", "role_ttl")],
)
@effect_of("acl.down_policy")
def test_token_ends_after_the_shortest_ttl_without_servers(server: Agent, tmp_path: Path, key: str) -> None:
    with run_agent(tmp_path, "c", f"-retry-join={server.address}", protect(f'down_policy = "deny" {key} = "2s"')) as client:
        assert succeeds(client, "GET", "agent/self", METRICS)
        server.kill()
        # With the default of 30 s, the token would be valid for longer.
        until(lambda: call(client, "GET", "agent/self", token=METRICS)[0] == 403, "the end of the token", 20)


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param(
            f'acl {{ enable_token_replication = true tokens {{ replication = "{MANAGEMENT}" }} }}',
            marks=effect_of("acl.enable_token_replication", "acl.tokens.replication"),
            id="current",
        ),
        pytest.param(f'acl_replication_token = "{MANAGEMENT}"', id="deprecated"),
    ],
)
def test_replicated_token_works_without_the_primary_datacenter(server: Agent, tmp_path: Path, settings: str) -> None:
    create_token(server, "later", 'agent_prefix "" { policy = "read" }', SecretID=LATER)
    flags = ("-server", "-bootstrap", "-datacenter=dc2", f"-retry-join-wan={server.address}", protect())
    with run_agent(tmp_path, "s2", *flags, f'-hcl=primary_datacenter = "dc1" {settings}') as secondary:
        status = partial(secondary.http, "GET", "/v1/acl/replication")
        until(lambda: status()["ReplicatedTokenIndex"] and status()["ReplicatedIndex"], "the copies")
        server.kill()
        assert succeeds(secondary, "GET", "agent/self", LATER)


@effect_of("audit.enabled", "audit.sink")
def test_each_sink_has_its_own_path_mode_and_rotation(tmp_path: Path) -> None:
    limits: dict[str, dict[str, object]] = {
        "whole": {"mode": "0640"},
        "size": {"rotate_bytes": 1, "rotate_max_files": 2},
        "age": {"rotate_duration": "1s"},
    }
    sinks = {name: {"path": str(tmp_path / name / "audit.json"), **values} for name, values in limits.items()}
    file = tmp_path / "audit.json"
    file.write_text(json.dumps({"audit": {"enabled": True, "sink": sinks}}))

    def read(name: str) -> list[str]:
        return [text for path in (tmp_path / name).iterdir() if "/v1/kv/" in (text := path.read_text())]

    with run_agent(tmp_path, "s", "-dev", f"-config-file={file}") as agent:
        for number in range(5):
            current_back_end().sleep(1.5)
            agent.put(f"key{number}", b"")
            until(lambda: all(f"key{number}" in "".join(read(name)) for name in limits), "the event")  # noqa: B023
        assert [path.stat().st_mode & 0o777 for path in (tmp_path / "whole").iterdir()] == [0o640]
        assert len(read("age")) == 5
        until(lambda: len(read("size")) == 3, "the removal of all but two old files")
