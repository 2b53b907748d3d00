"""Recorded snapshots of Consul in a real server."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from tests.framework.agents import Agent, Cluster, running
from tests.framework.waiting import until

from .archives import PLAIN, PROTECTED

pytestmark = pytest.mark.processes("other programs")

MANAGEMENT_TOKEN = "00000000-0000-4000-8000-0000000000aa"
APP_TOKEN = "0b000000-0000-4000-8000-000000000001"
LEGACY_TOKEN = "24b4b354-8bf4-c10b-3e13-60241ababdac"
SETTINGS = f"""-hcl=connect {{ enabled = true }}
acl {{ enabled = true default_policy = "deny" tokens {{ master = "{MANAGEMENT_TOKEN}" default = "{MANAGEMENT_TOKEN}" }} }}"""


def run_snapshot(server: Agent, *arguments: str) -> Any:
    return json.loads(subprocess.check_output([*server.program, "snapshot", *arguments]))


def restore(server: Agent, path: Path) -> Any:
    until(lambda: server.http("GET", "/v1/acl/tokens"), "the management token")
    return run_snapshot(server, "restore", "-format=json", f"-http-addr={server.address}:8500", str(path))


def check_data(server: Agent) -> None:
    assert len(server.http("GET", "/v1/kv/?keys")) == 27
    (lock,) = [entry for entry in server.http("GET", "/v1/kv/?recurse") if "Session" in entry]
    assert server.http("PUT", f"/v1/session/renew/{lock['Session']}")[0]["Name"] == "locker"
    assert server.http("PUT", "/v1/kv/app/?cas=26", b"new") is True
    for path in ("health/service/web?", "health/service/missing?", "kv/gone/?recurse&", "session/list?", "connect/ca/roots?"):
        assert int(server.status_of("GET", f"/v1/{path}index=88")[1]["X-Consul-Index"]) > 88
    assert server.http("GET", "/v1/catalog/service/web-ext-proxy")[0]["ServiceProxy"]["Config"]["deep"] == {
        "list": [1, "x", None, True]
    }
    assert len(server.http("GET", "/v1/query")) == 3
    assert server.http("GET", "/v1/config/service-resolver/web")["ConnectTimeout"] == "3s"
    assert server.http("GET", "/v1/discovery-chain/web")["Chain"]["Protocol"] == "http"
    assert server.http("GET", "/v1/connect/intentions/check?source=web&destination=postgres") == {"Allowed": True}
    until(lambda: [each["Node"] for each in server.http("GET", "/v1/catalog/service/consul")] == ["s1"], "only the new server")
    until(lambda: server.http("GET", "/v1/operator/autopilot/configuration"), "the settings of autopilot")


def check_permissions(server: Agent) -> None:
    for token, status in ((APP_TOKEN, 200), (LEGACY_TOKEN, 200), ("anonymous", 403)):
        assert server.status_of("GET", f"/v1/kv/app/?token={token}")[0] == status
        assert server.status_of("PUT", f"/v1/kv/other?token={token}", b"")[0] == 403
    assert server.status_of("PUT", "/v1/acl/bootstrap")[0] == 403
    assert server.http("GET", "/v1/acl/auth-method/ci")["MaxTokenTTL"] == "1h0m0s"


def check_ca(server: Agent) -> None:
    roots = server.http("GET", "/v1/connect/ca/roots")
    assert roots["TrustDomain"] == "d1133b8c-81ea-2635-4c6e-4209aab28536.consul"
    (active,) = [root for root in roots["Roots"] if root["Active"]]
    assert active["ID"].startswith("a2:2b:76:e7")
    leaf = x509.load_pem_x509_certificate(server.http("GET", "/v1/agent/connect/ca/leaf/web")["CertPEM"].encode())
    leaf.verify_directly_issued_by(x509.load_pem_x509_certificate(active["RootCert"].encode()))
    assert "PRIVATE KEY" not in str(server.http("GET", "/v1/connect/ca/configuration")) + server.log()


def test_recorded_snapshots_keep_data_acls_and_ca(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, flags=[SETTINGS])) as cluster:
        (server,) = cluster.servers
        losses = [r"key 'odd/\xff\xfe', whose name is not UTF-8"]
        assert run_snapshot(server, "inspect", "-format=json", str(PLAIN))["NotTakenOver"] == losses
        assert restore(server, PLAIN)["NotTakenOver"] == losses
        assert restore(server, PROTECTED)["NotTakenOver"] == []
        assert "part of Consul's snapshot is not restored" in server.log()
        server.kill()
        server.start().ready()
        until(lambda: server.http("GET", "/v1/acl/role/name/deployer"), "the log to be applied")
        check_data(server)
        check_permissions(server)
        check_ca(server)
