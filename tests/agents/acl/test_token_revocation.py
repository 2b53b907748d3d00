"""Tokens in other datacenters, during an outage of the primary one, and on a server that has not applied its log."""

import contextlib
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import SHORT_TIMEOUTS, Agent, Cluster, running
from tests.framework.operations.acls import MANAGEMENT, call, succeeds
from tests.framework.waiting import until

RECOVERY = "0d6e3a52-91c4-4f0b-8a77-5b2e9c1d4f38"
ANONYMOUS = "00000000-0000-0000-0000-000000000002"
ALL = {"Policies": [{"Name": "global-management"}]}
TOKENS = f'tokens {{ agent = "{MANAGEMENT}" replication = "{MANAGEMENT}" agent_recovery = "{RECOVERY}" }}'
PRIMARY = f'-hcl=acl {{ tokens {{ initial_management = "{MANAGEMENT}" }} }}'
READS = ("agent/self", "kv/a", "kv/a?stale", "acl/token/self")
SECONDARIES = ("remote", "remote-client", "copy", "copy-client")


def configure(settings: str = "") -> str:
    return (
        f'-hcl=primary_datacenter = "dc1" acl {{ enabled = true default_policy = "deny" token_ttl = "1s" {TOKENS} {settings} }}'
    )


def create_token(agent: Agent, **fields: Any) -> str:
    status, token = call(agent, "PUT", "acl/token", fields)
    assert status == 200, token
    return str(token["SecretID"])


def is_refused(agent: Agent, secret: str) -> bool:
    return call(agent, "GET", "agent/self", token=secret)[0] == 403


def write_keys(agent: Agent) -> bool:
    return all(succeeds(agent, "PUT", "kv/a", MANAGEMENT) for _ in range(10))


def has_dns_answer(agent: Agent) -> bool:
    return bool(agent.dns("consul.service.consul").rr)


def wait_until_accepted(agent: Agent, secret: str) -> None:
    for path in ("agent/self", "kv/a?stale"):
        until(partial(succeeds, agent, "GET", path, secret), f"{agent.name} to accept the token for {path}")


@contextlib.contextmanager
def run_datacenters(directory: Path) -> Iterator[dict[str, Agent]]:
    """Start dc1, and with `down_policy = "deny"` one datacenter that copies tokens and one that does not."""
    primary = Agent(directory, "primary", "-server", "-bootstrap", SHORT_TIMEOUTS, configure(), PRIMARY)
    agents = [primary]
    for name, copies in (("remote", "false"), ("copy", "true")):
        flags = (f"-datacenter={name}", configure(f'down_policy = "deny" enable_token_replication = {copies}'))
        wan = (f"-retry-join-wan={primary.address}", "-retry-interval-wan=1s")
        server = Agent(directory, name, "-server", "-bootstrap", SHORT_TIMEOUTS, *flags, *wan)
        agents += [server, Agent(directory, f"{name}-client", *flags, f"-retry-join={server.address}", "-retry-interval=1s")]
    with contextlib.ExitStack() as stack:
        for agent in agents:
            stack.callback(agent.kill)
            agent.start()
        for agent in agents:
            until(partial(succeeds, agent, "PUT", "kv/a", MANAGEMENT), f"{agent.name} to accept the management token")
            # The management token works before the first copies.
            until(partial(succeeds, agent, "GET", "acl/policy/name/global-management", MANAGEMENT), "the policies")
            until(partial(succeeds, agent, "GET", f"acl/token/{ANONYMOUS}", MANAGEMENT), "the tokens")
        yield {agent.name: agent for agent in agents}


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Agent]]:
    with run_datacenters(tmp_path_factory.mktemp("datacenters")) as started:
        yield started


@pytest.mark.parametrize("name", SECONDARIES)
def test_local_token_of_the_primary_datacenter_is_refused_elsewhere(agents: dict[str, Agent], name: str) -> None:
    primary, agent = agents["primary"], agents[name]
    local, other = create_token(primary, Local=True, **ALL), create_token(primary, **ALL)
    wait_until_accepted(agent, other)
    assert succeeds(primary, "GET", "kv/a", local)
    assert {path: call(agent, "GET", path, token=local)[0] for path in READS} == dict.fromkeys(READS, 403)
    assert call(agent, "PUT", "kv/a", token=local)[0] == 403
    assert call(primary, "PUT", f"kv/a?dc={name.removesuffix('-client')}", token=local)[0] == 403


def test_permissions_for_another_datacenter_do_not_apply(agents: dict[str, Agent]) -> None:
    primary = agents["primary"]
    call(primary, "PUT", "acl/policy", {"Name": "dc1", "Rules": 'key_prefix "" { policy = "read" }', "Datacenters": ["dc1"]})
    call(primary, "PUT", "acl/policy", {"Name": "agents", "Rules": 'agent_prefix "" { policy = "read" }'})
    identity = {"ServiceName": "web", "Datacenters": ["dc1"]}
    secret = create_token(primary, Policies=[{"Name": "dc1"}, {"Name": "agents"}], ServiceIdentities=[identity])
    wait_until_accepted(primary, secret)
    for name in SECONDARIES:
        until(partial(succeeds, agents[name], "GET", "agent/self", secret), f"{name} to accept the token")
        assert call(agents[name], "GET", "kv/a", token=secret)[0] in (403, 404)
        assert call(agents[name], "PUT", "agent/service/register", {"Name": "web"}, secret)[0] == 403


def test_deleted_token_is_refused_everywhere(agents: dict[str, Agent]) -> None:
    token = call(agents["primary"], "PUT", "acl/token", ALL)[1]
    for name in SECONDARIES:
        wait_until_accepted(agents[name], token["SecretID"])
    call(agents["primary"], "DELETE", f"acl/token/{token['AccessorID']}")
    for name in SECONDARIES:
        until(partial(is_refused, agents[name], token["SecretID"]), f"{name} to reject the token")


def test_down_policy_deny_ends_all_tokens_without_the_primary_datacenter(tmp_path: Path) -> None:
    with run_datacenters(tmp_path) as agents:
        primary = agents["primary"]
        call(primary, "PUT", f"acl/token/{ANONYMOUS}", ALL)
        shared, local = create_token(primary, **ALL), create_token(agents["copy"], Local=True, **ALL)
        uses = [(agents[name], secret) for name in SECONDARIES for secret in (shared, "")]
        uses += [(agents["copy"], local), (agents["copy-client"], local)]
        for agent, secret in uses:
            wait_until_accepted(agent, secret)
        for name in SECONDARIES:
            until(partial(has_dns_answer, agents[name]), f"{name} to answer a lookup")
        primary.kill()
        for agent, secret in uses:
            until(partial(is_refused, agent, secret), f"{agent.name} to reject the token {secret!r}")
            for path in ("kv/a", "kv/a?stale", "health/service/consul?cached", "events/stream"):
                assert call(agent, "GET", path, token=secret)[0] == 403, (agent.name, secret, path)
            assert succeeds(agent, "GET", "agent/self", RECOVERY)
        for name in SECONDARIES:
            assert not has_dns_answer(agents[name])
        primary.start()
        for agent, secret in uses:
            wait_until_accepted(agent, secret)


def test_down_policy_deny_ends_old_permissions_while_replication_is_broken(agents: dict[str, Agent]) -> None:
    primary, servers = agents["primary"], (agents["remote"], agents["copy"])
    rules = 'agent_prefix "" { policy = "read" } key_prefix "" { policy = "read" }'
    policy = call(primary, "PUT", "acl/policy", {"Name": "shrinks", "Rules": rules})[1]
    role = call(primary, "PUT", "acl/role", {"Name": "shrinks", **ALL})[1]
    token = call(primary, "PUT", "acl/token", ALL)[1]
    secrets = [token["SecretID"], *(create_token(primary, **{kind: [{"Name": "shrinks"}]}) for kind in ("Policies", "Roles"))]
    uses = [(agents[name], secret) for name in SECONDARIES for secret in secrets]
    wait_until_accepted(agents["copy"], secrets[-1])
    uses.append((agents["copy"], create_token(agents["copy"], Local=True, Roles=[{"ID": role["ID"]}])))
    for agent, secret in uses:
        wait_until_accepted(agent, secret)

    def set_replication_token(secret: str) -> None:
        for server in servers:
            assert call(server, "PUT", "agent/token/replication", {"Token": secret})[0] == 200

    replication = call(primary, "PUT", "acl/token", ALL)[1]
    set_replication_token(replication["SecretID"])
    try:
        call(primary, "DELETE", f"acl/token/{replication['AccessorID']}")
        call(primary, "PUT", f"acl/policy/{policy['ID']}", {"Name": "shrinks", "Rules": ""})
        call(primary, "PUT", f"acl/role/{role['ID']}", {"Name": "shrinks"})
        call(primary, "PUT", f"acl/token/{token['AccessorID']}", {"Policies": []})
        for agent, secret in uses:
            until(partial(is_refused, agent, secret), f"{agent.name} to reject the token")
            assert call(agent, "GET", "kv/a?stale", token=secret)[0] == 403
    finally:
        set_replication_token(MANAGEMENT)


def test_copied_tokens_are_ignored_when_replication_is_switched_off(agents: dict[str, Agent], tmp_path: Path) -> None:
    primary = agents["primary"]
    flags = (
        "-server",
        "-bootstrap",
        SHORT_TIMEOUTS,
        "-datacenter=former",
        f"-retry-join-wan={primary.address}",
        "-retry-interval-wan=1s",
    )
    server = Agent(tmp_path, "former", *flags, configure("enable_token_replication = true"))
    token = call(primary, "PUT", "acl/token", ALL)[1]
    try:
        until(partial(succeeds, server.start(), "PUT", "kv/a", token["SecretID"]), "the copy of the token")
        server.kill()
        call(primary, "DELETE", f"acl/token/{token['AccessorID']}")
        server.flags = (*flags, configure("enable_token_replication = false"))
        wait_until_accepted(server.start(), MANAGEMENT)
        assert is_refused(server, token["SecretID"])
        assert call(server, "PUT", "kv/a", token=token["SecretID"])[0] == 403
    finally:
        server.kill()


def test_restarted_server_without_a_leader_refuses_a_deleted_token(tmp_path: Path) -> None:
    flags = (configure(), PRIMARY, '-hcl=raft_snapshot_threshold = 20 raft_snapshot_interval = "1s"', SHORT_TIMEOUTS)
    with running(Cluster(tmp_path, 2, flags=flags)) as cluster:
        server, other = cluster.servers
        until(partial(succeeds, server, "GET", "acl/token/self", MANAGEMENT), "the management token")
        assert succeeds(server, "PUT", "kv/a", MANAGEMENT)
        token = call(server, "PUT", "acl/token", ALL)[1]
        secret = token["SecretID"]

        def read_raft(name: str) -> int:
            return int(call(server, "GET", "agent/self")[1]["Stats"]["raft"][name])

        wait_until_accepted(server, secret)
        created = read_raft("applied_index")
        until(
            lambda: write_keys(server) and read_raft("last_snapshot_index") > created,
            "a snapshot with the token",
        )
        call(server, "DELETE", f"acl/token/{token['AccessorID']}")
        until(partial(is_refused, server, secret), "the deletion")
        cluster.stop()
        until(partial(succeeds, server.start(), "GET", "agent/self", RECOVERY), "the recovery token to work")
        assert is_refused(server, secret)
        assert call(server, "PUT", "agent/service/register", {"Name": "web"}, secret)[0] == 403
        assert call(server, "PUT", "agent/token/default", {"Token": secret}, secret)[0] == 403
        for path in ("kv/a?stale", "acl/token/self?stale", "snapshot?stale", "events/stream?stale"):
            assert call(server, "GET", path, token=secret)[0] in (403, 500), path
        other.start()
        wait_until_accepted(server, MANAGEMENT)
        assert is_refused(server, secret)
