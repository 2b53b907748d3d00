"""A secondary datacenter catches up with changes that depend on each other, and with a restore of the primary one."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.framework.operations.acls import MANAGEMENT, call, send, succeeds
from tests.framework.operations.datacenters import (
    ACL,
    WRITE,
    check_restore,
    check_reuse_of_names_and_secrets,
    create,
    create_servers,
    is_allowed,
    run_datacenters,
    wait_for_access,
)
from tests.framework.waiting import until


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[tuple[Agent, Agent]]:
    with run_datacenters(*create_servers(tmp_path, ACL)) as agents:
        # The management token works before the first copies.
        until(lambda: call(agents[1], "GET", "acl/replication")[1]["ReplicatedTokenIndex"], "the copies of the tokens")
        yield agents


def test_reused_names_and_secrets_reach_the_secondary(servers: tuple[Agent, Agent]) -> None:
    check_reuse_of_names_and_secrets(*servers)


def test_restore_of_the_primary_reaches_the_secondary(servers: tuple[Agent, Agent]) -> None:
    check_restore(*servers)


def write_split_services(agent: Agent, protocol: str) -> None:
    send(agent, "DELETE", "config/service-splitter/web")
    for name in ("web", "api"):
        send(agent, "PUT", "config", {"Kind": "service-defaults", "Name": name, "Protocol": protocol})
    splits = [{"Weight": 50}, {"Weight": 50, "Service": "api"}]
    send(agent, "PUT", "config", {"Kind": "service-splitter", "Name": "web", "Splits": splits})


def has_split_services(agent: Agent, protocol: str) -> bool:
    status, reply = call(agent, "GET", "discovery-chain/web")
    return status == 200 and reply["Chain"]["Protocol"] == protocol and reply["Chain"]["StartNode"].startswith("splitter")


def test_new_protocol_of_split_services_reaches_the_secondary(servers: tuple[Agent, Agent]) -> None:
    primary, secondary = servers
    write_split_services(primary, "http")
    until(lambda: has_split_services(secondary, "http"), "the first copy")
    secondary.kill()
    write_split_services(primary, "grpc")
    secondary.start()
    until(lambda: has_split_services(secondary, "grpc"), "the new protocol")


def test_secondary_follows_a_primary_that_is_rebuilt_and_restored(tmp_path: Path) -> None:
    with run_datacenters(*create_servers(tmp_path, ACL)) as (primary, secondary):
        create(primary, "policy", Name="keys", Rules=WRITE)
        secret = create(primary, "token", Policies=[{"Name": "keys"}])["SecretID"]
        send(primary, "POST", "connect/intentions", {"SourceName": "web", "DestinationName": "db", "Action": "allow"})
        wait_for_access(secondary, secret, is_granted=True)
        snapshot = primary.exchange("GET", f"/v1/snapshot?token={MANAGEMENT}")[2]
        primary.kill()
        node_id = (primary.data_dir / "node-id").read_text().strip()
        shutil.rmtree(primary.data_dir)
        primary.flags += (f"-node-id={node_id}", f"-retry-join-wan={secondary.address}")
        wait_for_access(primary.start(), MANAGEMENT, is_granted=True)
        until(lambda: succeeds(secondary, "GET", "kv/a?dc=dc1", MANAGEMENT), "the new primary datacenter to be reachable")

        primary.exchange("PUT", f"/v1/snapshot?token={MANAGEMENT}", snapshot, timeout=60)
        later = create(primary, "token", Policies=[{"Name": "keys"}])["SecretID"]
        for each in (later, secret):
            wait_for_access(secondary, each, is_granted=True)
        until(lambda: is_allowed(secondary, "web", "db"), "the intention")
