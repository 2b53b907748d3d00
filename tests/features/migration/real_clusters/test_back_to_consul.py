"""The return to a real Consul server, by the steps in `docs/start/migrate-from-consul.md`."""

import contextlib
import io
import os
import re
import shlex
import signal
import subprocess
from pathlib import Path
from typing import Any

import msgspec
import pytest
from cryptography import x509
from msgspec.structs import replace

from discovery.features.mesh.ca.certificates import create_key
from discovery.features.migration.snapshot.conversion import Conversion
from discovery.features.migration.snapshot.export import Export
from discovery.features.migration.takeover.polling import is_closed
from tests.features.migration.snapshot.archives import PROTECTED
from tests.features.migration.snapshot.states import Generator, build_own_archive, encode_state
from tests.framework.agents import HTTP_PORT, SHORT_TIMEOUTS, Agent
from tests.framework.consul import CONSUL, RELEASE, ConsulAgent, run_agent, statuses
from tests.framework.installed_programs import needs
from tests.framework.schema import SCHEMA
from tests.framework.waiting import until
from tests.release.docs.pages import DOCS

from .migration import ACL, ENCRYPT, TOKEN, MigrationRun, start_runs

pytestmark = needs("consul")

SECURE = (ACL, ENCRYPT, f'-hcl=acl {{ tokens {{ master = "{TOKEN}" }} }} connect {{ enabled = true }}')
SECURE_SERVER = ("-server", "-bootstrap-expect=1", *SECURE)
SECRETS = {"before": "0b000000-0000-4000-8000-00000000000a", "after": "0b000000-0000-4000-8000-00000000000b"}
READS = (
    "kv/?recurse", "kv/before/?recurse", "kv/after/?recurse", "kv/ranged/?recurse", "kv/ranged/lock", "session/list", "query",
    "catalog/service/before", "health/service/after", "health/checks/after", "acl/policies", "acl/roles", "acl/tokens",
    "acl/auth-methods", "acl/binding-rules", "config/service-defaults", "connect/ca/roots",
)  # fmt: skip
OTHER_INDEXES = ("kv/missing", "catalog/nodes", "catalog/services", "health/service/missing", "connect/intentions")


def test_consul_refuses_our_archive_and_restores_its_export(tmp_path: Path) -> None:
    with run_agent(Agent(tmp_path, "ours", "-dev")) as ours:
        ours.put("key", b"ours")
        archive = ours.exchange("GET", "/v1/snapshot")[2]
    with run_agent(ConsulAgent(tmp_path, "real", "-dev")) as consul:
        until(lambda: consul.put("key", b"real"), "Consul to accept writes")
        status, _, text = consul.status_of("PUT", "/v1/snapshot", archive)
        assert (status, b"unsupported snapshot version -1" in text) == (500, True), text
        assert (consul.get("key"), consul.put("other", b"")) == (b"real", True)
        consul.http("PUT", "/v1/snapshot", b"".join(Export(SCHEMA, io.BytesIO(archive), RELEASE).pack()))
        assert (consul.get("key"), consul.get("other")) == (b"ours", None)


def test_consul_keeps_every_field_that_is_written_for_it(tmp_path: Path) -> None:
    state = Generator(RELEASE, 0).create_state()
    exported = b"".join(Export(SCHEMA, build_own_archive(encode_state(state)), RELEASE).pack())
    with run_agent(ConsulAgent(tmp_path, "real", "-dev", "-hcl=connect { enabled = false }")) as consul:
        until(lambda: consul.put("key", b""), "Consul to accept writes")
        consul.http("PUT", "/v1/snapshot", exported)
        saved = Conversion(io.BytesIO(consul.exchange("GET", "/v1/snapshot")[2]), holds_keys=True)
        locality = consul.http("GET", "/v1/catalog/node/node")["Node"].get("Locality")
    # Consul 1.16 restores the locality of a node, but leaves it out of its own snapshots.
    assert locality == msgspec.to_builtins(state["nodes"][0].locality)
    state["nodes"] = [replace(node, locality=None) for node in state["nodes"]]
    assert {name: [row for row in saved.sections[name] if getattr(row, "node", "") != "real"] for name in state} == state


def test_templates_that_would_end_consul_are_losses(tmp_path: Path) -> None:
    kept = [(r"^(?P<a_1>\pL\p{Lu}\\C)\(?<", "${ match(10) }$${a}$$${name.full}$")]
    lost = [(pattern, "a") for pattern in ("(?<a>b)", "(?P<é>b)", r"\C", r"\P{^Toto}")]
    lost += [("", text) for text in ("${match(08)}", "${match(99999999999999999999)}", "$$${a}", "${\x1cname.full}")]
    with run_agent(Agent(tmp_path, "ours", "-dev")) as ours:
        for number, (pattern, text) in enumerate(kept + lost):
            template = {"Type": "name_prefix_match", "Regexp": pattern}
            ours.http(
                "POST", "/v1/query", {"Name": f"q{number}", "Template": template, "Service": {"Service": "a", "Tags": [text]}}
            )
        export = Export(SCHEMA, io.BytesIO(ours.exchange("GET", "/v1/snapshot")[2]), RELEASE)
    with run_agent(ConsulAgent(tmp_path, "real", "-dev")) as consul:
        until(lambda: consul.put("key", b""), "Consul to accept writes")
        consul.http("PUT", "/v1/snapshot", b"".join(export.pack()))
        assert [query["Name"] for query in consul.http("GET", "/v1/query")] == ["q0"]
    assert [loss.partition(": ")[2] for loss in export.describe_losses()] == ["q1, q2, q3, q4, q5 and 3 more"]


def test_consul_gets_free_form_settings_without_null(tmp_path: Path) -> None:
    config, expected = {"a": None, "b": [0, None, {"c": None, "d": ""}]}, {"b": [0, {"d": ""}]}
    with (
        run_agent(Agent(tmp_path, "ours", "-server", "-bootstrap", "-hcl=connect { enabled = true }")) as ours,
        run_agent(ConsulAgent(tmp_path, "client", f"-retry-join={ours.address}")) as client,
    ):
        ours.http("PUT", "/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": config})
        assert until(lambda: client.http("GET", "/v1/config/proxy-defaults/global"), "the entry", 10)["Config"] == expected
        until(
            lambda: ours.http("PUT", "/v1/connect/ca/configuration", {"Provider": "consul", "Config": config}) or True, "a root"
        )
        export = Export(SCHEMA, io.BytesIO(ours.exchange("GET", "/v1/snapshot")[2]), RELEASE)
    with run_agent(ConsulAgent(tmp_path, "real", "-dev")) as consul:
        until(lambda: consul.put("key", b""), "Consul to accept writes")
        consul.http("PUT", "/v1/snapshot", b"".join(export.pack()))
        assert consul.http("GET", "/v1/config/proxy-defaults/global")["Config"] == expected
    assert "field Config (its null values) of proxy-defaults entries: global" in export.describe_losses()


def test_consul_accepts_the_exported_settings_of_logins_and_of_the_ca(tmp_path: Path) -> None:
    (method,) = Conversion(io.BytesIO(PROTECTED.read_bytes())).sections["acl_auth_methods"]
    login = {"JWTValidationPubKeys": method.config["JWTValidationPubKeys"], "clockSkewLeeway": "30s", "NotBeforeLeeway": 5}
    ca = {"RotationPeriod": "90d", "LeafCertTTL": "", "PrivateKeyType": "", "PrivateKeyBits": "256.0"}
    with run_agent(Agent(tmp_path, "ours", *SECURE_SERVER)) as ours:
        until(lambda: ours.http("GET", "/v1/connect/ca/roots")["Roots"], "a root")
        ours.http("PUT", "/v1/acl/auth-method", {"Name": "ci", "Type": "jwt", "Config": login})
        ours.http("PUT", "/v1/connect/ca/configuration", {"Provider": "consul", "Config": ca})
        export = Export(SCHEMA, io.BytesIO(ours.exchange("GET", "/v1/snapshot")[2]), RELEASE)
    saved = Conversion(io.BytesIO(b"".join(export.pack()))).sections
    with run_agent(ConsulAgent(tmp_path, "real", "-dev", *SECURE)) as consul:
        until(lambda: consul.http("GET", "/v1/acl/policies"), "Consul to use ACLs")
        for path, body in (
            ("acl/auth-method", {"Name": "ci", "Type": "jwt", "Config": saved["acl_auth_methods"][0].config}),
            ("connect/ca/configuration", {"Provider": "consul", "Config": saved["ca_authority"][0].config}),
        ):
            status, _, text = consul.status_of("PUT", f"/v1/{path}", body)
            assert status == 200, text
    assert (saved["acl_auth_methods"][0].config, export.losses) == ({**login, "clockSkewLeeway": 30 * 10**9}, {})


def read_steps() -> dict[int, list[str]]:
    """Return the commands of the page by the number of their step."""
    section = (DOCS / "start/migrate-from-consul.md").read_text().partition("\n## Return to Consul\n")[2].partition("\n### ")[0]
    steps = re.split(r"(?m)^\d\. ", section)
    return {
        number: found for number, text in enumerate(steps) if (found := re.findall(r"(?m)^    ((?:discovery|consul) .*)", text))
    }


def add_data(client: Agent, name: str) -> str:
    """Store objects of each kind through a client agent, and return the session that holds the lock `name/lock`."""
    service = {"Name": name, "Port": 80, "Tags": ["a"], "Check": {"TTL": "1h", "Status": "passing"}}
    client.http("PUT", "/v1/agent/service/register", service)
    body = {"TTL": "1h", "Checks": ["serfHealth", f"service:{name}"], "LockDelay": "1ms"}
    session: str = until(lambda: client.http("PUT", "/v1/session/create", body), "a session")["ID"]
    assert client.put(f"{name}/lock?acquire={session}", b"")
    assert client.put(f"{name}/value?flags=7", bytes(range(256)))
    assert client.put(f"{name}/deleted", b"")
    client.http("DELETE", f"/v1/kv/{name}/deleted")
    client.http("PUT", "/v1/acl/policy", {"Name": name, "Rules": f'key_prefix "{name}/" {{ policy = "read" }}'})
    client.http("PUT", "/v1/acl/role", {"Name": name, "Policies": [{"Name": name}]})
    client.http("PUT", "/v1/acl/token", {"SecretID": SECRETS[name], "Roles": [{"Name": name}], "ExpirationTTL": "1h"})
    (method,) = Conversion(io.BytesIO(PROTECTED.read_bytes())).sections["acl_auth_methods"]
    client.http("PUT", "/v1/acl/auth-method", {"Name": name, "Type": "jwt", "Config": method.config})
    client.http("PUT", "/v1/acl/binding-rule", {"AuthMethod": name, "BindType": "role", "BindName": name})
    client.http("POST", "/v1/query", {"Name": name, "Service": {"Service": name}})
    client.http("POST", "/v1/connect/intentions", {"SourceName": name, "DestinationName": "db", "Action": "allow"})
    client.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"})
    return session


def read_indexes(client: Agent) -> dict[str, int]:
    return {path: int(client.status_of("GET", f"/v1/{path}")[1]["X-Consul-Index"]) for path in (*READS, *OTHER_INDEXES)}


def read_data(client: Agent) -> dict[str, Any]:
    """Return the lists that a client agent of Consul shows, in the same order for the servers of both programs."""
    data = {path: client.http("GET", f"/v1/{path}") for path in READS}
    data["connect/ca/roots"] = data["connect/ca/roots"]["Roots"]
    for instance in data["health/service/after"]:
        # The new leader registers this check again.
        instance["Checks"] = [check for check in instance["Checks"] if check["CheckID"] != "serfHealth"]
    for entry in data["config/service-defaults"]:
        # Consul 1.16 computes this for its replication, and our servers do not store it.
        entry.pop("Hash", None)
    for policy in data["acl/policies"]:
        if policy["Name"] in ("global-management", "builtin/global-read-only"):
            # Each program stores its own text.
            del policy["Hash"], policy["ModifyIndex"], policy["Description"]
    return {path: sorted(rows, key=lambda row: (row.get("CreateIndex", 0), str(row))) for path, rows in data.items()}


def list_voters(server: Agent) -> list[str]:
    return [each["Node"] for each in server.http("GET", "/v1/operator/raft/configuration")["Servers"] if each["Voter"]]


def check_ca(server: Agent, service: str, root: str) -> None:
    leaf = x509.load_pem_x509_certificate(server.http("GET", f"/v1/agent/connect/ca/leaf/{service}")["CertPEM"].encode())
    leaf.verify_directly_issued_by(x509.load_pem_x509_certificate(root.encode()))


@pytest.mark.long
def test_page_leads_back_to_consul_with_the_same_data(tmp_path: Path) -> None:
    first = ConsulAgent(tmp_path, "first", *SECURE_SERVER, f"-pid-file={tmp_path}/first.pid")
    client = ConsulAgent(tmp_path, "client-1", ACL, ENCRYPT, f"-retry-join={first.address}")
    flags = (
        "-yes",
        "-writers-stopped",
        f"-http-addr={first.address}:{HTTP_PORT}",
        f"-stop-command=kill $(cat {tmp_path}/first.pid)",
    )
    ours = MigrationRun(tmp_path, "server-1", *SECURE_SERVER, SHORT_TIMEOUTS, *flags)
    last = ConsulAgent(tmp_path, "last", *SECURE_SERVER)
    further = [Agent(tmp_path, f"server-{number}", "-server", *SECURE, f"-retry-join={ours.address}") for number in (2, 3)]
    steps = read_steps()

    def run(line: str) -> None:
        line = line.replace("-release=1.8.7", f"-release={'.'.join(map(str, RELEASE))}")
        program, *arguments = shlex.split(line.replace("join client-1", f"join {client.address}"))
        command, server = (ours.program, ours) if program == "discovery" else ([str(CONSUL)], last)
        variables = {**os.environ, "CONSUL_HTTP_ADDR": f"{server.address}:{HTTP_PORT}", "CONSUL_HTTP_TOKEN": TOKEN}
        result = subprocess.run([*command, *arguments], cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=120)
        assert result.returncode == 0, f"{line}: {result.stdout}{result.stderr}"

    def follow(step: int) -> None:
        for line in steps.pop(step):
            run(line)

    with contextlib.ExitStack() as stack:
        stack.callback(first.start().kill)
        stack.callback(last.start().kill)
        until(lambda: first.http("GET", "/v1/catalog/service/consul"), "Consul's server")
        stack.callback(client.start().kill)
        until(lambda: client.http("GET", "/v1/acl/policies"), "the client to use ACLs", 60)
        sessions = {"before/lock": add_data(client, "before")}
        start_runs(stack, [ours])
        ours.finish()
        until(lambda: client.put("ready", b""), "the client to use our server", 60)
        # A range needs three servers.
        ours.http(
            "PUT",
            "/v1/operator/autopilot/configuration",
            {"ServerStabilizationTime": "1ms", "MaxTrailingLogs": 250, "LastContactThreshold": "5s"},
        )
        for server in further:
            stack.callback(server.start().kill)
        until(lambda: len(list_voters(ours)) == 3, "three voters", 60)

        sessions["after/lock"] = sessions["ranged/lock"] = add_data(client, "after")
        run("discovery range create ranged/")
        assert client.put(f"ranged/lock?acquire={sessions['ranged/lock']}", b"in a range")
        ours.http("PUT", "/v1/connect/intentions/exact?source=by-name&destination=db", {"Action": "allow"})
        key = create_key("ec", 256)
        ours.http("PUT", "/v1/connect/ca/configuration", {"Provider": "consul", "Config": {"PrivateKey": key}})
        (root,) = [each["RootCert"] for each in ours.http("GET", "/v1/connect/ca/roots")["Roots"] if each["Active"]]
        follow(2)
        with pytest.raises(AssertionError, match="unsupported snapshot version -1"):
            run("consul snapshot restore trial.snap")
        assert client.put("ranged/late", b"after the rehearsal")
        data, indexes = read_data(client), read_indexes(client)
        follow(3)
        for server in further:
            server.signal(signal.SIGTERM)
            server.wait()
        (pid,) = re.findall(r"as process (\d+)", ours.log())
        os.kill(int(pid), signal.SIGTERM)
        until(lambda: is_closed(f"{ours.address}:8300"), "our last server to stop")
        follow(5)
        join, force_leave = steps.pop(6)
        run(join)
        for name in statuses(last).keys() - {"last", "client-1"}:
            run(force_leave.replace("server-1", name))
        assert steps == {}

        until(lambda: len(last.http("GET", "/v1/health/node/client-1")) == 3, "the new leader to register the client")
        until(lambda: client.http("GET", "/v1/status/leader") == f"{last.address}:8300", "the client to use Consul", 60)
        assert until(lambda: read_data(client), "the data") == data
        assert {path: index for path, index in read_indexes(client).items() if index < indexes[path]} == {}
        for name, secret in SECRETS.items():
            for key in SECRETS:
                assert last.status_of("GET", f"/v1/kv/{key}/value?token={secret}")[0] == (200 if key == name else 403)
        assert last.status_of("PUT", "/v1/acl/bootstrap")[0] == 403
        for source, is_allowed in {"before": True, "after": True, "by-name": True, "other": False}.items():
            assert client.http("GET", f"/v1/connect/intentions/check?source={source}&destination=db") == {"Allowed": is_allowed}
        assert client.http("GET", "/v1/query/after/execute")["Nodes"][0]["Node"]["Node"] == "client-1"
        check_ca(last, "after", root)
        (late,) = [entry for entry in data["kv/ranged/?recurse"] if entry["Key"] == "ranged/late"]
        assert client.put(f"ranged/late?cas={late['ModifyIndex']}", b"in Consul")
        rival = client.http("PUT", "/v1/session/create", {})["ID"]
        for key, session in sessions.items():
            assert client.http("PUT", f"/v1/session/renew/{session}")[0]["ID"] == session
            assert not client.put(f"{key}?acquire={rival}", b"")
        client.http("PUT", "/v1/agent/check/fail/service:after")
        until(lambda: client.put(f"ranged/lock?acquire={rival}", b""), "the failed check to end its session")
        assert list_voters(last) == ["last"]
