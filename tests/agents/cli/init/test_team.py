"""The cluster directory in a team's workflow: in git, and behind a bastion host."""

import json
import os
import re
import shutil
import socket
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from discovery.api_client import client
from discovery.api_client.endpoint import Endpoint
from discovery.cli.errors import CommandError
from tests.framework.agents import fresh_address
from tests.framework.command_line import Result, run_in_process
from tests.framework.operations.acls import succeeds
from tests.framework.operations.init_command import Start
from tests.framework.operations.init_command import start as start
from tests.framework.waiting import until

SECRET = re.compile(rb'PRIVATE KEY|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|(?m:^|")[\w+/]{43}=')


def init(directory: Path, *arguments: str, address: str = "") -> Result:
    result = run_in_process("init", *arguments, directory=directory, variables={"CONSUL_HTTP_ADDR": address})
    assert result.code == 0, result.err
    return result


def list_staged(directory: Path) -> set[str]:
    """Run `git add -A`, check that it stages exactly the files without secrets, and return them."""
    script = "git init -q . && git add -A && git ls-files"
    variables = {"PATH": os.environ["PATH"]}
    staged = set(subprocess.check_output(script, shell=True, cwd=directory, text=True, env=variables).splitlines())
    assert [name for name in staged if name.endswith(".p12") or SECRET.search((directory / name).read_bytes())] == []
    return staged


def test_git_stages_no_secret(tmp_path: Path) -> None:
    host = fresh_address()
    assert "need a backup of their own" in init(tmp_path, "-client=web", host).err
    init(tmp_path, "-dc=dc2", fresh_address())
    token = (tmp_path / "operator/management.token").read_text().strip()
    # The files that the documented procedures leave behind.
    (tmp_path / "web/shop.hcl").write_text(f'service {{ name = "shop", token = "{token}" }}')
    (tmp_path / "web/client.hcl").write_text(f'acl {{ tokens {{ default = "{token}" }} }}')
    init(tmp_path, "-overwrite", "-discard-edits", host)
    for name in ("consul-agent-ca-key.pem.1800000000", "shop.token", "backup.snap"):
        shutil.copy(tmp_path / "consul-agent-ca-key.pem", tmp_path / name)
    shared = {f"{host}/server.hcl", "web/client.hcl", "web/site.hcl", "web/tls/agent.pem", "prometheus/dashboard.json"}
    assert list_staged(tmp_path) >= shared | {".gitignore", "checksums.json", "operator/env.sh"}


@pytest.mark.parametrize("setting", ['acl {{\n  tokens {{ agent = "{}" }}\n}}', 'service {{ name = "a", token = "{}" }}'])
def test_git_stages_no_site_file_with_a_token(setting: str, tmp_path: Path) -> None:
    host = fresh_address()
    init(tmp_path, host)
    token = (tmp_path / "operator/management.token").read_text().strip()
    for name in ("client/site.hcl", f"{host}/tokens.hcl"):
        (tmp_path / name).write_text(setting.format(token))
    (tmp_path / host / "site.hcl").write_text('# token = "example"\nacl { enable_token_replication = true }')
    assert "client/site.hcl has a secret" in init(tmp_path, host).err
    assert "has a secret" not in init(tmp_path, host).err
    assert f"{host}/site.hcl" in list_staged(tmp_path)


def test_git_stages_no_secret_of_tls_init(tmp_path: Path) -> None:
    assert run_in_process("tls", "init", "a", directory=tmp_path).code == 0
    assert "a/tls/agent.pem" in list_staged(tmp_path)


@pytest.mark.parametrize(("module", "command"), [("init.command", ["init"]), ("commands.tls_init", ["tls", "init"])])
def test_git_stages_no_secret_of_a_failed_run(
    module: str, command: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"discovery.cli.{module}.print_result", Mock(side_effect=CommandError("failed")))
    assert run_in_process(*command, "a", directory=tmp_path).code == 1
    assert "a/tls/agent.pem" in list_staged(tmp_path)


def test_scripts_work_in_a_checkout_with_windows_line_ends(tmp_path: Path) -> None:
    init(tmp_path, fresh_address())
    (tmp_path / "operator/site.sh").write_text("export CONSUL_HTTP_ADDR=tunnel\n")
    list_staged(tmp_path)
    script = 'git -c core.autocrlf=true checkout-index -a --prefix=clone/ && . clone/operator/env.sh && echo "$CONSUL_HTTP_ADDR"'
    assert subprocess.check_output(["bash", "-c", script], cwd=tmp_path, env={"PATH": os.environ["PATH"]}) == b"tunnel\n"
    assert (tmp_path / "clone/operator/copy.sh").read_bytes() == (tmp_path / "operator/copy.sh").read_bytes()


def test_existing_gitignore_is_extended_once(tmp_path: Path) -> None:
    host, file = fresh_address(), tmp_path / ".gitignore"
    init(tmp_path, host)
    file.write_text("*.deb")
    assert ".gitignore" in init(tmp_path, host).err
    list_staged(tmp_path)
    file.write_text(edited := file.read_text().replace("*.snap\n", ""))
    assert ".gitignore" not in init(tmp_path, host).err
    assert file.read_text() == edited
    assert edited.startswith("*.deb\n")


@pytest.mark.processes("real clock")
def test_each_use_of_init_works_through_a_bastion(tmp_path: Path, start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    host, web, tunnel = fresh_address(), fresh_address(), "https://localhost:18501"
    init(tmp_path, host)
    server, record = start("s1", host), json.loads((tmp_path / "cluster.json").read_text())
    until(lambda: succeeds(server, "GET", "acl/token/self", record["tokens"]["metrics"]), "the tokens")
    connect = client._connect

    def connect_through_tunnel(endpoint: Endpoint, timeout_seconds: float) -> socket.socket:
        if endpoint.url != tunnel:
            raise TimeoutError
        assert endpoint.tls
        return connect(
            endpoint._replace(host=host, port=8501, tls=endpoint.tls._replace(server_name="localhost")), timeout_seconds
        )

    monkeypatch.setattr(client, "_connect", connect_through_tunnel)
    result = json.loads(init(tmp_path, "-format=json", f"-client=web={web}", host, address=tunnel).out)
    assert (result["CreatedTokens"], result["NotCompared"], result["ClusterDifferences"]) == (
        ["Agent of node web in dc1"],
        [],
        [],
    )
    for flag, text in (
        ("-create-tokens", "All tokens exist"),
        ("-replace-token=dns", "new tokens"),
        (f"-retire={web}", "Removed"),
    ):
        assert text in init(tmp_path, flag, address=tunnel).out

    # The CLI also uses the other addresses in this list.
    variables = {"CONSUL_HTTP_ADDR": "https://localhost:1", "DISCOVERY_SERVERS": f"https://localhost:1 {tunnel}"}
    assert run_in_process("init", "-create-tokens", directory=tmp_path, variables=variables) == (0, "==> All tokens exist.\n", "")

    # Another cluster with the same CA and the same names must not send its management token there.
    other = tmp_path / "other"
    other.mkdir()
    for path in tmp_path.glob("consul-agent-ca*.pem"):
        shutil.copy(path, other)
    init(other, host)
    failure = run_in_process("init", "-create-tokens", directory=other, variables={"CONSUL_HTTP_ADDR": tunnel})
    assert f"{tunnel} does not lead to {host}" in failure.err
    assert "i/o timeout" in failure.err
