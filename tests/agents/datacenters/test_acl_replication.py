"""ACLs in several datacenters: the others replicate policies, and send changes to the primary one."""

import contextlib
from collections.abc import Iterator
from functools import partial
from unittest.mock import ANY

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from discovery.acl.identity import ANONYMOUS_ACCESSOR
from tests.framework.agents import SHORT_TIMEOUTS, Agent, fresh_address
from tests.framework.operations.acls import MANAGEMENT, call, succeeds
from tests.framework.waiting import until


@pytest.fixture(scope="module")
def datacenters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Agent]]:
    """Start a server in the primary datacenter dc1, one in dc2, which replicates tokens, and one in dc3, which does not."""
    directory = tmp_path_factory.mktemp("datacenters")
    addresses = [fresh_address() for _ in range(3)]
    tokens = f'agent = "{MANAGEMENT}"'
    secondary = f'tokens {{ {tokens} replication = "{MANAGEMENT}" }} }} primary_datacenter = "dc1"'
    settings = (
        f'tokens {{ {tokens} master = "{MANAGEMENT}" }} }}',
        f"enable_token_replication = true {secondary}",
        f"enable_token_replication = false {secondary}",
    )
    with contextlib.ExitStack() as stack:
        servers = [
            Agent(
                directory,
                f"s{number}",
                *("-server", "-bootstrap", f"-datacenter=dc{number}", SHORT_TIMEOUTS),
                f'-hcl=acl {{ enabled = true default_policy = "deny" {rest}',
                *(f"-retry-join-wan={addresses[0]}", "-retry-interval-wan=1s"),
                address=address,
            )
            for number, (address, rest) in enumerate(zip(addresses, settings, strict=True), 1)
        ]
        for agent in servers:
            stack.callback(agent.kill)
            agent.start()
        for agent in servers:
            until(
                partial(succeeds, agent, "GET", "acl/policy/name/global-management", MANAGEMENT), f"{agent.name} to have policies"
            )
        yield servers


@pytest.mark.parametrize("number", [1, 2], ids=["replicated tokens", "remote tokens"])
def test_other_datacenter_follows_the_primary_one(datacenters: list[Agent], number: int) -> None:
    primary, secondary = datacenters[0], datacenters[number]
    rules = {"Name": f"keys{number}", "Rules": 'key_prefix "" { policy = "write" }'}
    status, policy = call(secondary, "PUT", "acl/policy", rules)
    assert status == 200
    assert call(primary, "GET", f"acl/policy/{policy['ID']}")[1]["Rules"] == rules["Rules"]
    status, token = call(secondary, "PUT", "acl/token", {"Policies": [{"Name": rules["Name"]}]})
    assert status == 200
    secret = token["SecretID"]
    for agent in (primary, secondary):
        until(partial(succeeds, agent, "PUT", "kv/a", secret), f"the token to work on {agent.name}")
    assert call(secondary, "PUT", "event/fire/x", token=secret)[0] == 403
    assert call(secondary, "PUT", "acl/bootstrap")[0] == 401
    status = call(secondary, "GET", "acl/replication")[1]
    assert (status["Enabled"], status["Running"], status["SourceDatacenter"]) == (True, True, "dc1")

    call(primary, "PUT", f"acl/policy/{policy['ID']}", {"Name": rules["Name"]})
    until(lambda: not succeeds(secondary, "PUT", "kv/a", secret), "the changed policy to take effect in the other datacenter")


def test_secret_works_in_other_datacenter_as_soon_as_its_token_exists(datacenters: list[Agent]) -> None:
    """The same happens to the management token if a secondary datacenter asks before the primary one has created it."""
    primary, _, secondary = datacenters
    secret = "0b6c1f52-3d7e-4a90-8c15-6e2f9a4d7b38"
    assert call(secondary, "GET", "catalog/nodes", token=secret) == (403, "ACL not found")
    assert call(primary, "PUT", "acl/token", {"SecretID": secret})[0] == 200
    assert call(secondary, "GET", "catalog/nodes", token=secret) == (200, [])


def test_prepared_query_reports_instances_that_any_datacenter_hides(datacenters: list[Agent]) -> None:
    primary, _, secondary = datacenters
    for agent, service in ((primary, "here"), (secondary, "there"), (primary, "both"), (secondary, "both")):
        node = {"Node": f"{service}-{agent.name}", "Address": "192.0.2.1", "Service": {"Service": service}}
        assert call(agent, "PUT", "catalog/register", node)[0] == 200
    template = {"Service": "${name.suffix}", "Failover": {"Datacenters": ["dc3"]}}
    assert (
        call(primary, "POST", "query", {"Name": "q-", "Template": {"Type": "name_prefix_match"}, "Service": template})[0] == 200
    )
    rules = 'service_prefix "" { policy = "read" } node "both-s3" { policy = "read" }'
    assert call(primary, "PUT", "acl/policy", {"Name": "one-node", "Rules": rules})[0] == 200
    reader = call(primary, "PUT", "acl/token", {"Policies": [{"Name": "one-node"}]})[1]["SecretID"]
    no_rules = call(primary, "PUT", "acl/token", {})[1]["SecretID"]
    until(lambda: call(secondary, "GET", "catalog/service/both", token=reader)[1], "dc3 to have the policy")

    def list_reported(token: str) -> list[str]:
        names = ("here", "there", "both", "nowhere")
        headers = (primary.status_of("GET", f"/v1/query/q-{name}/execute?token={token}")[1] for name in names)
        return [
            name for name, each in zip(names, headers, strict=True) if "x-consul-results-filtered-by-acls" in map(str.lower, each)
        ]

    assert list_reported(reader) == ["here", "there", "both"]
    # The header must not confirm a guessed name.
    assert list_reported(no_rules) == ["here", "there", "both", "nowhere"]
    assert list_reported(MANAGEMENT) == list_reported("") == []

    # The token of a query selects the instances, but that of the request decides who learns about hidden ones.
    query = {"Name": "q-both", "Token": reader, "Service": template | {"Service": "both"}}
    assert call(primary, "POST", "query", query)[0] == 200
    assert "both" in list_reported(MANAGEMENT)
    assert list_reported("") == []


@pytest.mark.parametrize("path", ["health/service/web?dc=dc2&", "catalog/service/web?dc=dc2&", "query/far/execute?"])
def test_cached_reply_of_another_datacenter_stays_with_its_token(datacenters: list[Agent], path: str) -> None:
    primary, secondary = datacenters[:2]
    call(secondary, "PUT", "catalog/register", {"Node": "hidden", "Address": "192.0.2.1", "Service": {"Service": "web"}})
    call(primary, "POST", "query", {"Name": "far", "Service": {"Service": "web", "Failover": {"Datacenters": ["dc2"]}}})
    scoped = {"ServiceIdentities": [{"ServiceName": "web", "Datacenters": ["dc2"]}]}
    everywhere = {"ServiceIdentities": [{"ServiceName": "web"}]}

    def is_visible(secret: str, option: str) -> bool:
        return "hidden" in str(call(primary, "GET", path + option, token=secret)[1])

    pairs: list[tuple[object, object]] = [(scoped, {}), (everywhere, {**everywhere, "Local": True})]
    for pair in pairs:
        permitted, other = (call(primary, "PUT", "acl/token", fields)[1]["SecretID"] for fields in pair)
        until(partial(is_visible, permitted, "stale"), "dc2 to accept the token")
        assert [is_visible(secret, "cached") for secret in (other, permitted, other)] == [False, True, False]


@pytest.mark.parametrize("option", ["stale", "cached"])
def test_local_token_is_anonymous_in_other_datacenters(datacenters: list[Agent], option: str) -> None:
    """consul-k8s gives its proxies local tokens, and lets the anonymous token read their upstreams."""
    primary, secondary = datacenters[:2]
    for name in ("public", "private"):
        call(primary, "PUT", "catalog/register", {"Node": "far", "Address": "192.0.2.2", "Service": {"Service": name}})
    secret = call(secondary, "PUT", "acl/token", {"Local": True, "ServiceIdentities": [{"ServiceName": "web"}]})[1]["SecretID"]
    rules = 'service "public" { policy = "read" } node "far" { policy = "read" }'
    policy = call(primary, "PUT", "acl/policy", {"Name": f"public-{option}", "Rules": rules})[1]["ID"]
    call(primary, "PUT", f"acl/token/{ANONYMOUS_ACCESSOR}", {"Policies": [{"ID": policy}]})
    try:
        status, instances = call(secondary, "GET", f"health/service/public?dc=dc1&{option}", token=secret)
        assert (status, len(instances)) == (200, 1), instances
        assert call(secondary, "GET", f"health/service/private?dc=dc1&{option}", token=secret) in ((200, []), (403, ANY))
    finally:
        call(primary, "DELETE", f"acl/policy/{policy}")


def test_only_the_primary_datacenter_accepts_an_auth_method_with_global_tokens(datacenters: list[Agent]) -> None:
    key = ec.generate_private_key(ec.SECP256R1()).public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    method = {"Name": "sso", "Type": "jwt", "Config": {"JWTValidationPubKeys": [key.decode()]}}
    for agent, locality, status in ((0, "global", 200), (1, "global", 400), (1, "local", 200)):
        assert call(datacenters[agent], "PUT", "acl/auth-method", method | {"TokenLocality": locality})[0] == status


def test_datacenter_without_token_replication_refuses_auth_methods_and_rules(datacenters: list[Agent]) -> None:
    key = ec.generate_private_key(ec.SECP256R1()).public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    method = {"Name": "unused", "Type": "jwt", "Config": {"JWTValidationPubKeys": [key.decode()]}}
    rule = {"AuthMethod": "unused", "BindType": "service", "BindName": "web"}
    for path, body in (("auth-method", method), ("auth-method/unused", method), ("binding-rule", rule)):
        status, text = call(datacenters[2], "PUT", f"acl/{path}", body)
        assert status == 400
        assert "Token replication is required for auth methods to function" in text
    assert call(datacenters[2], "GET", "acl/auth-methods") == (200, [])
