"""The mesh in two datacenters with ACLs: one trust domain, and one set of entries and intentions."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.features.mesh.ca.certificates import create_key, create_root
from tests.framework.agents import Agent, time_of_day
from tests.framework.operations.acls import MANAGEMENT, call, send
from tests.framework.operations.datacenters import (
    REPLACED,
    Service,
    connect_all,
    create_servers,
    is_allowed,
    operate,
    read_roots,
    wait_for_errors,
    wait_for_same_root,
)
from tests.framework.waiting import until

CONFIGURATION = "connect/ca/configuration"


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Agent, Agent]]:
    tokens = " ".join(f'{name} = "{MANAGEMENT}"' for name in ("master", "agent", "replication"))
    acl = f'acl {{ enabled = true default_policy = "deny" enable_token_replication = true tokens {{ {tokens} }} }}'
    agents = create_servers(tmp_path_factory.mktemp("mesh"), f'-hcl={acl} default_intention_policy = "allow"', "-log-level=trace")
    with contextlib.ExitStack() as stack:
        for agent in agents:
            stack.callback(agent.start().kill)
        wait_for_same_root(*agents)
        until(lambda: call(agents[1], "GET", CONFIGURATION)[0] == 200, "the management token in dc2")
        yield agents


@pytest.mark.effect_of("primary_datacenter")
def test_no_handshake_between_datacenters_fails_during_a_rotation(servers: tuple[Agent, Agent]) -> None:
    primary, secondary = servers
    wait_for_same_root(*servers)
    assert read_roots(primary)["TrustDomain"] == read_roots(secondary)["TrustDomain"]
    services = [*map(Service, servers)]
    settings = {"Provider": "consul", "Config": {"PrivateKey": create_key("ec", 256)}}
    assert "set PrivateKey in dc1" in call(secondary, "PUT", CONFIGURATION, settings)[1]
    send(primary, "PUT", CONFIGURATION, settings)
    services += map(Service, servers)
    wait_for_same_root(*servers)
    connect_all(*services, Service(secondary))
    assert [root["ID"] for root in read_roots(primary)["Roots"]] == [root["ID"] for root in read_roots(secondary)["Roots"]]


def test_writes_go_to_the_primary_and_are_replicated(servers: tuple[Agent, Agent]) -> None:
    primary, secondary = servers
    permissions = [{"Action": "allow", "HTTP": {"PathPrefix": "/v1"}}]
    entries: list[dict[str, Any]] = [
        {"Kind": "service-defaults", "Name": "db", "Protocol": "http"},
        {"Kind": "service-splitter", "Name": "db", "Splits": [{"Weight": 100}]},
        {"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "api", "Permissions": permissions}]},
    ]
    for entry in entries:
        assert call(secondary, "PUT", "config", entry, token="")[0] == 403
        send(secondary, "PUT", "config", entry)
    created = send(secondary, "POST", "connect/intentions", {"SourceName": "web", "DestinationName": "db", "Action": "deny"})
    assert not is_allowed(primary, "web", "db")
    until(lambda: not is_allowed(secondary, "web", "db"), "the intention with an ID")
    send(primary, "PUT", "connect/intentions/exact?source=job&destination=db", {"Action": "deny"})
    until(lambda: not is_allowed(secondary, "job", "db"), "the intention without an ID")
    assert send(secondary, "GET", f"connect/intentions/{created['ID']}")["Action"] == "deny"
    path = "config/service-intentions/db"
    assert send(secondary, "GET", path)["Sources"] == send(primary, "GET", path)["Sources"]
    assert send(secondary, "GET", "config/service-splitter/db")["Splits"] == [{"Weight": 100}]

    for entry in reversed(entries):
        send(secondary, "DELETE", f"config/{entry['Kind']}/db")
    until(lambda: not send(secondary, "GET", "config/service-defaults"), "the deletions")
    assert send(secondary, "GET", "connect/intentions") == []
    until(lambda: "web => db (deny)" in secondary.log(), "the warning about the removed intention")


def decide_by_default(agent: Agent) -> set[bool]:
    """Return the decisions of `authorize` and `check` about services without intentions."""
    body = {"Target": "b", "ClientCertURI": f"spiffe://{read_roots(agent)['TrustDomain']}/ns/default/dc/dc1/svc/a"}
    return {send(agent, "POST", "agent/connect/authorize", body)["Authorized"], is_allowed(agent, "a", "b")}


def test_default_intention_policy_overrides_that_of_the_acls(servers: tuple[Agent, Agent]) -> None:
    assert decide_by_default(servers[0]) == {True}


@pytest.mark.effect_of("default_intention_policy")
def test_default_intention_policy_denies_without_acls(tmp_path: Path) -> None:
    agent = Agent(tmp_path, "alone", "-dev", '-hcl=default_intention_policy = "deny"').start()
    try:
        assert decide_by_default(agent.ready()) == {False}
    finally:
        agent.kill()


def test_datacenter_that_becomes_secondary_keeps_its_services_and_denials(tmp_path: Path) -> None:
    def deny(agent: Agent, source: str) -> None:
        send(agent, "POST", "connect/intentions", {"SourceName": source, "DestinationName": "db", "Action": "deny"})

    primary, secondary = create_servers(tmp_path)
    flags = secondary.flags
    secondary.flags += ('-hcl=primary_datacenter = "dc2"',)
    with contextlib.ExitStack() as stack:
        for agent in (primary, secondary):
            stack.callback(agent.start().kill)
        remote, before = Service(primary.ready()), Service(secondary.ready())
        domain = read_roots(primary)["TrustDomain"]
        assert domain not in before.leaf["ServiceURI"]
        deny(secondary, "web")
        deny(primary, "job")

        secondary.kill()
        secondary.flags = flags
        wait_for_errors(secondary.start().ready(), REPLACED)
        assert operate(secondary, "accept-primary").code == 0
        wait_for_same_root(primary, secondary)
        after = Service(secondary)
        assert domain in after.leaf["ServiceURI"]
        connect_all(before, after)
        connect_all(remote, after)

        until(lambda: "delete them here: web => db (deny)" in secondary.log(), "the warning")
        deny(secondary, "api")
        assert [is_allowed(secondary, source, "db") for source in ("web", "api", "job")] == [False, False, False]
        assert [is_allowed(primary, source, "db") for source in ("web", "api")] == [True, False]
        deny(primary, "web")
        until(lambda: "replication of config entries and intentions started" in secondary.log(), "the plain copies")
        assert not is_allowed(secondary, "web", "db")


def test_private_keys_are_in_no_response_log_line_or_error(servers: tuple[Agent, Agent]) -> None:
    key = create_key("ec", 256)
    bundle = key + create_root(key, "11111111", 1, int(time_of_day() * 1e9), 10**17).root_cert
    wrong: list[dict[str, Any]] = [{name: key} for name in ("private_key", "LeafCertTTL", "PrivateKeyBits", "RootCert")]
    wrong += [{"PrivateKey": key[:-40]}, {"PrivateKey": [key]}, {"PrivateKey": key, "RootCert": key}, {"Other": {key: 1}}]
    bodies = [{"Provider": key}, {"Config": key}, *({"Provider": "consul", "Config": config} for config in wrong)]
    replies = [call(agent, "PUT", CONFIGURATION, body) for agent in servers for body in bodies]
    assert all(status >= 400 for status, _ in replies)
    send(servers[0], "PUT", CONFIGURATION, {"Provider": "consul", "Config": {"PrivateKey": key, "RootCert": bundle}})
    send(servers[0], "PUT", "config", {"Kind": "inline-certificate", "Name": "c", "Certificate": bundle, "PrivateKey": key})
    wait_for_same_root(*servers)
    listener = {"Name": "tls", "Port": 443, "TLS": {"Certificates": [{"Name": "c"}]}}
    send(servers[1], "PUT", "config", {"Kind": "api-gateway", "Name": "edge", "Listeners": [listener]})
    # The gateways of the secondary datacenter need the key too.
    assert send(servers[1], "GET", "config/api-gateway/edge")["Status"]["Conditions"][0]["Reason"] == "Accepted"
    keys = [key, *(Service(agent).leaf["PrivateKeyPEM"] for agent in servers)]
    paths = (
        CONFIGURATION,
        "connect/ca/roots",
        "agent/connect/ca/roots",
        "agent/self",
        "agent/metrics",
        "config/inline-certificate",
        "config/api-gateway",
        "config/bound-api-gateway",
    )
    replies += [send(agent, "GET", path) for agent in servers for path in paths]
    replies += [agent.http("GET", "/v1/connect/ca/roots?pem=true") for agent in servers]
    for text in (*map(str, replies), *(agent.log() for agent in servers)):
        assert "PRIVATE KEY" not in text
        assert not [each for each in keys if each.splitlines()[1] in text]


def test_secondary_signs_while_the_primary_is_away(servers: tuple[Agent, Agent]) -> None:
    """This test is the last one, because the primary datacenter stays down."""
    primary, secondary = servers
    remote = Service(primary)
    primary.kill()
    secondary.kill()
    connect_all(remote, Service(secondary.start().ready()))
    assert call(secondary, "PUT", "config", {"Kind": "service-defaults", "Name": "late"})[0] == 500
    assert call(secondary, "GET", "config/service-defaults/late")[0] == 404
