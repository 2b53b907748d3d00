"""Clients trust a cluster that was rebuilt on purpose after ten minutes, but not one that has lost its data by accident."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from dnslib import RCODE

from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, running
from tests.framework.command_line import run_in_process
from tests.framework.operations.acls import call
from tests.framework.operations.init_command import create_agent, init
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.virtual.doctor import on_machine_of
from tests.framework.waiting import until

DB = {"Node": "external", "Address": "192.0.2.1", "Service": {"Service": "db"}}
"""Instance that no agent syncs to the new cluster."""


@pytest.fixture(params=SEEDS[:1], ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests take many minutes."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def wipe(server: Agent) -> None:
    server.kill()
    shutil.rmtree(server.data_dir)
    server.start().ready()


def look_up(client: Agent, token: str = "") -> tuple[str, str, int]:
    """Return the DNS status of the lost service and of an unknown one, and the HTTP status of the lost service."""
    lost, unknown = (str(RCODE[client.dns(f"{name}.service.consul").header.rcode]) for name in ("db", "unknown"))
    return lost, unknown, client.status_of("GET", f"/v1/health/service/db?token={token}")[0]


BEFORE = ("NOERROR", "NXDOMAIN", 200)
DISTRUSTED = ("NOERROR", "SERVFAIL", 500)
TRUSTED = ("NXDOMAIN", "NXDOMAIN", 200)


def ask_doctor(server: Agent, token: str) -> str:
    with on_machine_of(server):
        result = run_in_process("doctor", "-format=json", *server.command()[len(server.program) + 1 :], f"-token={token}")
    return "\n".join(each["Text"] for each in json.loads(result.out))


@pytest.mark.long
@pytest.mark.parametrize("files", ["shared", "own"])
def test_distrust_ends_ten_minutes_after_the_operator_creates_the_tokens(tmp_path: Path, back_end: BackEnd, files: str) -> None:
    cluster = Cluster(tmp_path, 1, clients=1)
    server, client = cluster.agents
    init(tmp_path, *([f"-client=c1={client.address}"] if files == "own" else []), server.address)
    token = (tmp_path / "operator/management.token").read_text().strip()
    server = create_agent(tmp_path, server.name, server.address)
    if files == "shared":
        shutil.copytree(tmp_path / "client", tmp_path / client.address)
    client = create_agent(tmp_path, client.name, client.address)
    try:
        server.start().ready()
        init(tmp_path, "-create-tokens")
        client.start().ready()
        assert call(server, "PUT", "catalog/register", DB, token)[0] == 200
        assert look_up(client, token) == BEFORE

        wipe(server)
        back_end.sleep(130)
        assert "distrust the servers as a new cluster" in ask_doctor(server, token)
        back_end.sleep(600)
        assert look_up(client, token) == DISTRUSTED

        init(tmp_path, "-create-tokens")
        back_end.sleep(590)
        assert look_up(client, token) == DISTRUSTED
        back_end.sleep(15)
        assert look_up(client, token) == TRUSTED
        back_end.sleep(130)
        assert "distrust the servers" not in ask_doctor(server, token)
    finally:
        client.kill()
        server.kill()


def test_distrust_without_acls_ends_ten_minutes_after_the_sync(tmp_path: Path, back_end: BackEnd) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=['-hcl=dns_config { serve_stale_for = "72h" }'])) as cluster:
        server, client = cluster.agents
        server.http("PUT", "/v1/catalog/register", DB)
        client.http("PUT", "/v1/agent/service/register", {"Name": "web"})
        assert look_up(client) == BEFORE
        wipe(server)
        until(lambda: server.http("GET", "/v1/catalog/service/web"), "the sync", 120)
        # The agent has to notice the new cluster without a lookup, and to remember the time across a restart.
        back_end.sleep(300)
        client.kill()
        client.start()
        back_end.sleep(290)
        assert look_up(client)[:2] == DISTRUSTED[:2]
        back_end.sleep(15)
        assert look_up(client) == TRUSTED
