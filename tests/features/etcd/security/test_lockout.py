"""Without ACLs, etcd's authentication closes the server port, so it cannot be enabled while other agents need that port."""

import json
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from tests.framework.agents import Agent, Cluster, run_agent, running
from tests.framework.features.etcd.helpers import ETCD_PORT, etcd_flag
from tests.framework.operations.datacenters import create_servers, started
from tests.framework.waiting import TIMEOUT_SECONDS, until

ETCD = etcd_flag("bcrypt_cost = 4")


def post(server: Agent, path: str, **fields: object) -> str:
    """Call the JSON gateway. Return the error message, which is empty after a success."""
    url = f"http://{server.address}:{ETCD_PORT}/v3/{path}"
    try:
        urllib.request.urlopen(url, json.dumps(fields).encode(), timeout=TIMEOUT_SECONDS).close()
    except urllib.error.HTTPError as error:
        with error:
            return str(json.load(error)["message"])
    return ""


def add_root(server: Agent) -> None:
    until(lambda: not post(server, "auth/user/add", name="root", password="secret"), "the root user")
    assert not post(server, "auth/user/grant", user="root", role="root")


@pytest.mark.parametrize("has_acls", [pytest.param(False, id="no ACLs"), pytest.param(True, id="ACLs", marks=pytest.mark.long)])
def test_authentication_cannot_lock_out_a_client_agent(tmp_path: Path, has_acls: bool) -> None:
    cluster = Cluster(tmp_path, 2, clients=1, flags=[f"-hcl=acl {{ enabled = {str(has_acls).lower()} }}"])
    for server in cluster.servers:
        server.flags += (ETCD,)
    with running(cluster):
        (client,) = cluster.clients
        add_root(cluster.leader())
        if not has_acls:
            for server in cluster.servers:
                assert f"reject the client agent {client.name}; enable ACLs first" in post(server, "auth/enable")
            assert client.http("PUT", "/v1/kv/a", 1)
            client.http("PUT", "/v1/agent/leave")
        until(lambda: not post(cluster.leader(), "auth/enable"), "authentication to be enabled")
        assert not has_acls or client.http("PUT", "/v1/kv/a", 1)


@pytest.mark.long
def test_restore_cannot_lock_out_a_client_agent(tmp_path: Path) -> None:
    backups = f'-hcl=backup {{ directory = "{tmp_path}" interval = "1s" }}'
    (tmp_path / "new").mkdir()
    with run_agent(tmp_path, "old", "-server", "-bootstrap", ETCD, backups) as old:
        add_root(old)
        open_backup = old.exchange("GET", "/v1/snapshot")[2]
        assert not post(old, "auth/enable")
        earlier = set(tmp_path.glob("*.snap"))
        until(lambda: len(set(tmp_path.glob("*.snap")) - earlier) >= 2, "a backup that began with authentication")
    protected_backup = max(tmp_path.glob("*.snap")).read_bytes()
    # The API is off in this cluster, so the restore is its first contact with the feature.
    with running(Cluster(tmp_path / "new", 1, clients=1)) as cluster:
        (client,), server = cluster.clients, cluster.leader()
        client.put("a", b"1")
        status, _, text = client.status_of("PUT", "/v1/snapshot", protected_backup)
        assert status == 500
        assert f"reject the client agent {client.name}; enable ACLs first" in text.decode()
        assert client.get("a") == b"1"
        assert client.status_of("PUT", "/v1/snapshot", open_backup)[0] == 200
        client.http("PUT", "/v1/agent/leave")
        until(lambda: server.status_of("PUT", "/v1/snapshot", protected_backup)[0] == 200, "the restore")


@pytest.mark.long
def test_authentication_cannot_lock_out_another_datacenter(tmp_path: Path) -> None:
    primary, secondary = create_servers(tmp_path, ETCD)
    with started(primary, secondary):
        until(lambda: primary.http("PUT", "/v1/kv/a?dc=dc2", 1), "the federation")
        add_root(primary)
        assert "reject the datacenter dc2" in post(primary, "auth/enable")
