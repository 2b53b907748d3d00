"""Agents with the files of `discovery init`: the tokens of named clients, and a second datacenter."""

import json
import socket
import subprocess
from functools import partial
from pathlib import Path

import pytest

from discovery.cli.init.cluster_files import read_setting
from tests.framework.agents import fresh_address
from tests.framework.command_line import run
from tests.framework.operations.acls import call, succeeds
from tests.framework.operations.init_command import Start, init
from tests.framework.operations.init_command import start as start
from tests.framework.waiting import until

pytestmark = pytest.mark.usefixtures("both_back_ends")


def test_token_of_named_client_writes_only_its_node(tmp_path: Path, start: Start) -> None:
    first, web, shop = (fresh_address() for _ in range(3))
    assert init(tmp_path, f"-client=web={web}", first)["MissingTokens"] == ["Agent of node web in dc1"]
    server, secret = start("s1", first), read_setting(tmp_path / web / "secrets.hcl", "agent")
    admin = partial(call, server, token=(tmp_path / "operator/management.token").read_text().strip())
    assert init(tmp_path, "-create-tokens") == {"CreatedTokens": ["Agent of node web in dc1"]}
    assert init(tmp_path, "-create-tokens") == {"CreatedTokens": []}
    start("web", web)
    until(lambda: (admin("GET", "catalog/node/web")[1] or {"Node": {}})["Node"].get("TaggedAddresses"), "the client's own sync")
    server_id = admin("GET", "catalog/node/s1")[1]["Node"]["ID"]
    for path, body in (
        ("register", {"Node": "s1"}),
        ("register", {"Node": "web", "ID": server_id}),
        ("deregister", {"Node": "s1"}),
    ):
        assert call(server, "PUT", f"catalog/{path}", body | {"Address": "192.0.2.66"}, token=secret)[0] == 403

    # A revoked token must not return with the next host.
    admin("DELETE", f"acl/token/{call(server, 'GET', 'acl/token/self', token=secret)[1]['AccessorID']}")
    assert init(tmp_path, f"-client=shop={shop}", first)["CreatedTokens"] == ["Agent of node shop in dc1"]
    assert not succeeds(server, "GET", "acl/token/self", secret)


def test_later_run_follows_the_cluster_or_names_the_difference(tmp_path: Path, start: Start) -> None:
    first, web, spare = (fresh_address() for _ in range(3))
    init(tmp_path, first)
    server, record = start("s1", first), json.loads((tmp_path / "cluster.json").read_text())
    admin = partial(call, server, token=record["tokens"]["management"])
    until(lambda: succeeds(server, "GET", "acl/token/self", record["tokens"]["metrics"]), "the tokens")
    result = init(tmp_path, first)
    assert result["ClusterDifferences"] == []
    assert result["NotCompared"] == []

    key = "A" * 43 + "="
    for method in ("POST", "PUT"):
        assert admin(method, "operator/keyring", {"Key": key})[0] == 200
    assert "cluster.json" in init(tmp_path, f"-client={web}", first)["Different"]
    assert read_setting(tmp_path / web / "secrets.hcl", "encrypt") == key

    # A policy that lacks newer permissions, a revoked token, and a management token that is only in the operator's file.
    policy = admin("GET", "acl/policy/name/metrics")[1]
    admin("PUT", f"acl/policy/{policy['ID']}", {"Name": "metrics", "Rules": 'agent_prefix "" { policy = "read" }'})
    management = admin("PUT", "acl/token", {"Policies": [{"Name": "global-management"}]})[1]["SecretID"]
    (tmp_path / "operator/management.token").write_text(management)
    for secret in (
        record["tokens"]["dns"],
        read_setting(tmp_path / web / "secrets.hcl", "agent"),
        record["tokens"]["management"],
    ):
        accessor = call(server, "GET", "acl/token/self", token=secret)[1]["AccessorID"]
        assert call(server, "DELETE", f"acl/token/{accessor}", token=management)[0] == 200
    # The fixture has changed the paths in server.hcl.
    result = init(tmp_path, "-overwrite", "-discard-edits", first, spare)
    assert result["NotCompared"] == []
    expected = ("token management", "token dns", "Prometheus gets 403", "Agent of node", "gossip key", f"{spare} is not a server")
    for text, difference in zip(expected, result["ClusterDifferences"], strict=True):
        assert text in difference
    assert json.loads((tmp_path / "cluster.json").read_text())["gossip_key"] == key
    assert read_setting(tmp_path / first / "secrets.hcl", "encrypt") == key
    assert read_setting(tmp_path / first / "secrets.hcl", "initial_management") == management

    for file in tmp_path.glob("consul-agent-ca*.pem"):
        file.unlink()
    assert run("tls", "ca", "create", directory=tmp_path).code == 0
    assert "is not from the CA" in init(tmp_path, first, spare)["ClusterDifferences"][0]


def test_commands_of_the_operator_work_without_the_first_servers(tmp_path: Path, start: Start) -> None:
    silent, stopped, running = (fresh_address() for _ in range(3))
    init(tmp_path, silent, stopped, running)
    (tmp_path / running / "z.hcl").write_text("bootstrap_expect = 1")
    start("s3", running)
    lines = subprocess.check_output(["bash", "-c", ". operator/env.sh; env"], cwd=tmp_path, text=True).splitlines()
    variables = dict(line.split("=", 1) for line in lines if line.startswith(("CONSUL_", "DISCOVERY_SERVERS=")))
    assert variables["CONSUL_HTTP_ADDR"] == f"https://{silent}:8501"
    command = partial(run, variables=variables)
    until(lambda: command("kv", "put", "color", "blue").code == 0, "a write")
    with socket.create_server((silent, 8501)):
        result = command("kv", "get", "color")
    assert result.out == "blue\n"
    assert result.err == f"Warning: no connection to {silent}:8501, {stopped}:8501, using {running}:8501\n"

    result = command("leave")
    assert result.code == 1
    assert f"https://{running}:8501. This request changes only one agent" in result.err
    assert command("members", f"-http-addr=https://{silent}:8501").code == 1
    assert run("members", variables=variables | {"CONSUL_HTTP_ADDR": f"https://{stopped}:8501"}).code == 1


def read_tokens(directory: Path, client: str, secondary: str) -> dict[str, str]:
    keys = {client: "agent", secondary: "replication"}
    own = {host: read_setting(directory / host / "secrets.hcl", key) for host, key in keys.items()}
    return json.loads((directory / "cluster.json").read_text())["tokens"] | own


def test_valid_and_deleted_tokens_are_replaced_in_all_datacenters(tmp_path: Path, start: Start) -> None:
    first, second, web = (fresh_address() for _ in range(3))
    init(tmp_path, first)
    server = start("s1", first)
    init(tmp_path, "-dc=dc2", f"-client=web={web}", second)
    old = read_tokens(tmp_path, web, second)
    former = {name: call(server, "GET", "acl/token/self", token=secret)[1] for name, secret in old.items()}
    for name in ("dns", web):
        assert succeeds(server, "DELETE", f"acl/token/{former[name]['AccessorID']}", old["management"])

    result = init(tmp_path, *(f"-replace-token={name}" for name in old))
    assert result["OldAccessors"] == [former[name]["AccessorID"] for name in ("management", "agent", "metrics", second)]
    assert succeeds(server, "GET", "acl/token/self", old["agent"])
    texts = "".join(path.read_text(errors="replace") for path in tmp_path.glob("*/*.*") if path.suffix in (".hcl", ".token"))
    for name, secret in read_tokens(tmp_path, web, second).items():
        assert old[name] not in texts
        token = call(server, "GET", "acl/token/self", token=secret)[1]
        for links in ("Policies", "NodeIdentities"):
            assert token.get(links) == former[name].get(links)


def test_failed_replacement_changes_no_file(tmp_path: Path) -> None:
    init(tmp_path, fresh_address())
    files = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    for name, text in (("dsn", "expected management, agent, dns, metrics"), ("dns", "no files were changed")):
        result = run("init", "-replace-token=client", f"-replace-token={name}", directory=tmp_path)
        assert result.code == 1
        assert text in result.err
    assert {path: path.read_bytes() for path in files} == files


def test_one_command_adds_a_datacenter_with_replication(tmp_path: Path, start: Start) -> None:
    first, second, web = (fresh_address() for _ in range(3))
    init(tmp_path, first)
    primary, management = start("s1", first), (tmp_path / "operator/management.token").read_text().strip()
    intention = {"SourceName": "web", "DestinationName": "db", "Action": "deny"}
    assert call(primary, "POST", "connect/intentions", intention, token=management)[0] == 200
    created = init(tmp_path, "-dc=dc2", f"-client=web={web}", second)["CreatedTokens"]
    assert created == ["Replication to dc2", "Agent of node web in dc2"]
    read = partial(call, start("s2", second), "GET", token=management)
    start("web", web)
    until(lambda: read("acl/replication")[1]["ReplicatedTokenIndex"], "the tokens")
    until(lambda: "deny" in str(read("connect/intentions")), "the intention")
    until(lambda: read("agent/connect/ca/leaf/db")[0] == 200, "a certificate")
    until(lambda: (read("catalog/node/web")[1] or {"Node": {}})["Node"].get("TaggedAddresses"), "the client's own sync")
    assert call(primary, "GET", "catalog/nodes?dc=dc2", token=management)[0] == 200
