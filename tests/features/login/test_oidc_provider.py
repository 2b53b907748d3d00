"""Logins at the npm package `oidc-provider`. `tests/features/ui/test_single_sign_on.py` has those in a browser."""

import json
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import pytest

from tests.compatibility.consul_clients.go_suite import MODULE, has_suitable_go
from tests.framework import command_line
from tests.framework.agents import HTTP_PORT, SHORT_TIMEOUTS, Agent, Cluster, run_agent, running
from tests.framework.namespaces import package_registries
from tests.framework.waiting import until

from .sso import ACL, REDIRECT, ROOT, SECRET_PART, RealProvider, build_method, call, create_method, read_query, run_real_provider

pytestmark = [pytest.mark.long, pytest.mark.processes("other programs")]


@pytest.fixture(scope="module")
def provider(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealProvider]:
    with run_real_provider(tmp_path_factory.mktemp("npm"), REDIRECT) as provider:
        yield provider


def log_in(agent: Agent, provider: RealProvider, person: str, sink: Path, meanwhile: Callable[[], object] = str) -> str:
    """Log in with the command. Return its error, or an empty string."""
    flags = ("-type=oidc", "-method=sso", f"-token-sink-file={sink}")
    with command_line.start("login", *flags, address=f"{agent.address}:{HTTP_PORT}", variables={"BROWSER": "true"}) as command:
        try:
            assert command.stderr is not None
            redirect = provider.log_in(next(line for line in command.stderr if "https://" in line).strip(), person)
            meanwhile()
            httpx.get(redirect, trust_env=False).raise_for_status()
            error = command.stderr.read().strip()
            assert (command.wait(30) == 0) == sink.exists() == (not error), error
        finally:
            command.kill()
    assert read_query(redirect).get("code", SECRET_PART) not in agent.log() + error
    return error


def test_command_logs_in_through_a_client_and_a_new_leader(provider: RealProvider, tmp_path: Path) -> None:
    sink = tmp_path / "token"
    with running(Cluster(tmp_path, 3, clients=1, flags=[ACL])) as cluster:
        (client,) = cluster.clients
        create_method(client, build_method(*provider))
        assert "403" in log_in(client, provider, "bob", sink)
        assert "access_denied" in log_in(client, provider, "unknown", sink)
        assert call(client, "GET", "acl/tokens?authmethod=sso", token=ROOT) == (200, [])
        assert log_in(client, provider, "ann", tmp_path / "first") == ""

        def replace_leader() -> None:
            cluster.leader().kill()
            until(lambda: call(client, "PUT", "kv/a", b"1", ROOT)[0] == 200, "a new leader", 90)

        assert "the leader has changed: log in again" in log_in(client, provider, "ann", sink, replace_leader)
        assert log_in(client, provider, "ann", sink) == ""
        for file in (tmp_path / "first", sink):
            token = call(client, "GET", "acl/token/self", token=file.read_text())[1]
            assert (token["Roles"][0]["Name"], token["Description"]) == ("ops", "token created via OIDC login of ann@example.com")
        assert command_line.run("logout", f"-token-file={sink}", address=f"{client.address}:{HTTP_PORT}").code == 0
        assert not any(SECRET_PART in agent.log() for agent in cluster.agents)


@pytest.mark.parametrize("replicates", [True, False])
def test_secondary_datacenter_uses_the_methods_where_its_tokens_are(
    provider: RealProvider, tmp_path: Path, replicates: bool
) -> None:
    common = ("-server", "-bootstrap", ACL, SHORT_TIMEOUTS, '-hcl=primary_datacenter = "dc1"')
    acl = f'-hcl=acl {{ enable_token_replication = {str(replicates).lower()} tokens {{ replication = "{ROOT}" }} }}'
    with (
        run_agent(tmp_path, "s1", *common) as primary,
        run_agent(tmp_path, "s2", *common, acl, "-datacenter=dc2", f"-retry-join-wan={primary.address}") as secondary,
    ):
        until(lambda: call(secondary, "GET", "acl/policy/name/global-management", token=ROOT)[0] == 200, "the replication")
        create_method(
            secondary if replicates else primary, build_method(*provider) | {"TokenLocality": "local" if replicates else "global"}
        )
        assert call(secondary, "GET", "acl/oidc/methods") == (200, [{"Name": "sso", "DisplayName": "Example"}])
        assert log_in(secondary, provider, "ann", tmp_path / "token") == ""
        until(lambda: call(secondary, "PUT", "kv/a", b"1", (tmp_path / "token").read_text())[0] == 200, "the role")


@pytest.mark.skipif(
    not has_suitable_go(), reason="go is not in PATH, or older than tests/compatibility/consul_clients/go_client/go.mod requires"
)
def test_go_client_creates_the_method_and_logs_in(provider: RealProvider, tmp_path: Path) -> None:
    with package_registries():
        subprocess.run(["go", "build", "-o", tmp_path / "oidc", "./oidc"], cwd=MODULE, check=True)
    with run_agent(tmp_path, "s1", "-dev", ACL) as agent:
        create_method(agent, method := build_method(*provider))
        variables = command_line.environment(f"{agent.address}:{HTTP_PORT}", {"CONSUL_HTTP_TOKEN": ROOT})
        with subprocess.Popen(tmp_path / "oidc", stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=variables) as go:
            print(json.dumps(method["Config"]), file=go.stdin, flush=True)
            assert go.stdout is not None
            response = read_query(provider.log_in(go.stdout.readline().strip(), "ann"))
            assert go.communicate(json.dumps(response), 30)[0] == "token created via OIDC login of ann@example.com\n"
