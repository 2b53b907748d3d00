"""What a client writes through a secondary datacenter can be read there at once, and a token works before its policies arrive."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import Agent, background, current_back_end
from tests.framework.operations.acls import MANAGEMENT, call, send, succeeds
from tests.framework.operations.datacenters import (
    ACL,
    REMOTE_TOKENS,
    WRITE,
    create,
    create_servers,
    run_datacenters,
    started,
    wait_for_access,
    wait_for_errors,
)
from tests.framework.virtual.agents import current_links
from tests.framework.waiting import until


@pytest.fixture(params=[(), (REMOTE_TOKENS,)], ids=["copied tokens", "remote tokens"])
def secondary(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Agent]:
    with run_datacenters(*create_servers(tmp_path, ACL, *request.param)) as (first, second):
        wait_for_errors(second, None)
        if current_back_end().is_virtual:
            current_links().delay([first], [second], 0.05)
        yield second


def check_life(agent: Agent, kind: str, name: str) -> None:
    key = "AccessorID" if kind == "token" else "ID"
    row = create(agent, kind, Name=name)
    path = f"acl/{kind}/{row[key]}"
    assert send(agent, "GET", path)[key] == row[key]
    assert row[key] in str(send(agent, "GET", "acl/policies" if kind == "policy" else f"acl/{kind}s"))
    send(agent, "PUT", path, {**row, "Description": "changed"})
    assert send(agent, "GET", path)["Description"] == "changed"
    send(agent, "DELETE", path)
    assert call(agent, "GET", path)[0] in (403, 404)


def test_acl_objects_are_readable_after_each_concurrent_write(secondary: Agent) -> None:
    with background() as clients:
        lives = [clients.submit(check_life, secondary, kind, name) for kind in ("policy", "role", "token") for name in "abc"]
    for life in lives:
        life.result()
    create(secondary, "policy", Name="keys", Rules=WRITE)
    token = create(secondary, "token", Policies=[{"Name": "keys"}])
    assert succeeds(secondary, "PUT", "kv/a", token["SecretID"])
    assert succeeds(secondary, "PUT", "kv/a", create(secondary, f"token/{token['AccessorID']}/clone")["SecretID"])
    legacy = create(secondary, "create", Type="client", Rules='key "" { policy = "read" }')["ID"]
    assert [row["ID"] for row in send(secondary, "GET", f"acl/info/{legacy}")] == [legacy]


def test_entries_and_intentions_are_readable_after_each_write(secondary: Agent) -> None:
    for protocol in ("http", "grpc"):
        send(secondary, "PUT", "config", {"Kind": "service-defaults", "Name": "db", "Protocol": protocol})
        assert send(secondary, "GET", "config/service-defaults/db")["Protocol"] == protocol
    send(secondary, "DELETE", "config/service-defaults/db")
    assert call(secondary, "GET", "config/service-defaults/db")[0] == 404
    created = send(secondary, "POST", "connect/intentions", {"SourceName": "web", "DestinationName": "db", "Action": "deny"})
    assert send(secondary, "GET", f"connect/intentions/{created['ID']}")["Action"] == "deny"
    send(secondary, "DELETE", f"connect/intentions/{created['ID']}")
    assert send(secondary, "GET", "connect/intentions") == []


def test_token_has_its_policies_and_roles_without_replication(tmp_path: Path) -> None:
    primary, server = create_servers(tmp_path, ACL, REMOTE_TOKENS, '-hcl=acl { tokens { replication = "unknown" } }')
    flags = (ACL, REMOTE_TOKENS, '-hcl=primary_datacenter = "dc1"', f"-retry-join={server.address}")
    client = Agent(tmp_path, "c2", "-datacenter=dc2", *flags)
    with run_datacenters(primary, server), started(client):
        policy = create(primary, "policy", Name="keys", Rules=WRITE + ' agent_prefix "" { policy = "read" }')
        create(primary, "policy", Name="denial", Rules='key "secret" { policy = "deny" }')
        create(primary, "role", Name="team", Policies=[{"Name": "denial"}])
        secret = create(primary, "token", Policies=[{"Name": "keys"}], Roles=[{"Name": "team"}])["SecretID"]
        assert [succeeds(server, "PUT", f"kv/{key}", secret) for key in ("a", "secret")] == [True, False]
        until(lambda: succeeds(client, "GET", "agent/self", secret), "the client agent to accept the token")
        # The write succeeds although it cannot be copied.
        assert succeeds(server, "DELETE", f"acl/policy/{policy['ID']}", MANAGEMENT)
        wait_for_access(server, secret, is_granted=False)
