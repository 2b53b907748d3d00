"""Inputs that were accepted, and then did something else than their users expected."""

from pathlib import Path

import pytest

from tests.framework import command_line
from tests.framework.agents import Agent, Cluster, fresh_address, run_agent, running
from tests.framework.waiting import until

KEY, OTHER_KEY = "a2tra2tra2tra2tra2traw==", "bW1tbW1tbW1tbW1tbW1tbQ=="
WARNING = "X-Discovery-Warning"


def run_check(agent: Agent) -> str:
    """Run the check `c`, and return the status that it shows afterwards."""
    return str(agent.http("PUT", "/v1/agent/check/run/c")["Published"])


@pytest.mark.parametrize("status", ["passing", "warning"])
def test_thresholds_apply_to_given_and_restored_status(tmp_path: Path, status: str) -> None:
    with run_agent(tmp_path, "n1", "-server", "-bootstrap") as agent:
        check = {"Name": "c", "TCP": f"{agent.address}:1", "Interval": "1h", "InitialDelay": "1h", "FailuresBeforeCritical": 3}
        agent.http("PUT", "/v1/agent/check/register", {**check, "Status": status})
        assert [run_check(agent) for _ in range(3)] == [status, status, "critical"]

        check = {**check, "TCP": f"{agent.address}:8500", "SuccessBeforePassing": 2}
        agent.http("PUT", "/v1/agent/check/register", check)
        assert run_check(agent) == "critical"
        agent.kill()
        agent.start().ready()
        assert [run_check(agent) for _ in range(2)] == ["critical", "passing"]


def test_write_that_an_agent_will_undo_is_reported(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1)) as cluster:
        server, client = cluster.agents
        owned = {"Node": client.name, "Address": client.address, "SkipNodeUpdate": True}
        for path, body in [
            ("/v1/catalog/register", {**owned, "Service": {"Service": "web"}}),
            ("/v1/catalog/register/bulk", [{**owned, "Service": {"Service": "web"}}]),
            ("/v1/txn", [{"Service": {"Verb": "set", "Node": client.name, "Service": {"ID": "web", "Service": "web"}}}]),
        ]:
            warning = server.exchange("PUT", path, body)[1][WARNING]
            assert '"web"' in warning
            assert "/v1/agent/service/register" in warning
        headers = server.exchange("PUT", "/v1/catalog/register", {**owned, "Check": {"Name": "disk"}})[1]
        assert "/v1/agent/check/register" in headers[WARNING]
        node = {"Node": client.name, "Address": client.address, "NodeMeta": {"rack": "1"}}
        assert "node_meta" in server.exchange("PUT", "/v1/catalog/register", node)[1][WARNING]
        assert WARNING not in server.exchange("PUT", "/v1/catalog/register", {**node, "SkipNodeUpdate": True})[1]
        external = {"Node": "external", "Address": "10.0.0.1", "Service": {"Service": "db"}}
        assert WARNING not in server.exchange("PUT", "/v1/catalog/register", external)[1]

        client.http("PUT", "/v1/agent/service/register", {"Name": "own"})
        client.http("PUT", "/v1/agent/service/deregister/own")
        until(lambda: not server.http("GET", "/v1/catalog/service/web"), "the agent to remove web", 150)
        until(lambda: "rack" not in server.http("GET", f"/v1/catalog/node/{client.name}")["Node"]["Meta"], "its own metadata")
        service, check = (line for line in client.log().splitlines() if "this agent does not have it" in line)
        assert "service=web" in service
        assert "check=disk" in check


@pytest.mark.parametrize(("listening", "advertised"), [("serf_wan", "advertise_addr_wan"), ("serf_lan", "advertise_addr")])
def test_server_warns_if_it_advertises_a_closed_server_port(tmp_path: Path, listening: str, advertised: str) -> None:
    other = fresh_address()
    server = f'server = true\ndata_dir = "{tmp_path}/data"\n{advertised} = "{other}"\n'
    for settings, is_closed in [
        (f'bind_addr = "127.0.0.1"\n{listening} = "{other}"', True),
        ('bind_addr = "127.0.0.1"', False),
        (f'bind_addr = "0.0.0.0"\n{listening} = "{other}"\nadvertise_addr = "{other}"', False),
    ]:
        (tmp_path / "a.hcl").write_text(server)
        (tmp_path / "b.hcl").write_text(settings)
        result = command_line.run("validate", str(tmp_path / "a.hcl"), str(tmp_path / "b.hcl"))
        assert result.code == 0, result.err
        assert (f"{advertised} is {other}, but the server port" in result.err) is is_closed


@pytest.mark.effect_of("encrypt")
def test_corrected_gossip_key_applies_until_the_agent_has_joined(tmp_path: Path) -> None:
    with run_agent(tmp_path, "server", "-server", "-bootstrap", f"-encrypt={KEY}") as server:
        client = Agent(tmp_path, "client", f"-retry-join={server.address}", "-retry-interval=1s", f"-encrypt={OTHER_KEY}")
        try:
            client.start()
            until(lambda: "Join cluster failed" in client.log(), "the join to fail")
            # The second key is wrong again, as that of a configuration from before a rotation.
            for key in (KEY, OTHER_KEY):
                client.kill()
                client.flags = (*client.flags[:-1], f"-encrypt={key}")
                client.start().ready()
                assert len(client.http("GET", "/v1/agent/members")) == 2
        finally:
            client.kill()


def test_rotated_key_of_a_single_server_overrides_encrypt(tmp_path: Path) -> None:
    with run_agent(tmp_path, "server", "-server", "-bootstrap", f"-encrypt={KEY}") as server:
        for method, key in (("POST", OTHER_KEY), ("PUT", OTHER_KEY), ("DELETE", KEY)):
            server.http(method, "/v1/operator/keyring", {"Key": key})
        server.kill()
        server.start().ready()
        assert [list(pool["Keys"]) for pool in server.http("GET", "/v1/operator/keyring")] == [[OTHER_KEY], [OTHER_KEY]]


def test_reload_names_the_command_that_changes_autopilot(tmp_path: Path) -> None:
    file = tmp_path / "autopilot.hcl"
    file.write_text("")
    with run_agent(tmp_path, "n1", "-server", "-bootstrap", f"-config-file={file}") as agent:
        file.write_text("autopilot { max_trailing_logs = 99 }")
        agent.http("PUT", "/v1/agent/reload")
        (line,) = (line for line in agent.log().splitlines() if "option=autopilot.max_trailing_logs" in line)
        assert "operator autopilot set-config" in line
        assert "restart" not in line
