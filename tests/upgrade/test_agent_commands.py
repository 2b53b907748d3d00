"""Commands for agents in a cluster with the previous release."""

from pathlib import Path

from tests.cluster.agents import Cluster, until

from .releases import CURRENT, Release


def test_commands_begin_to_work_when_the_server_is_upgraded(tmp_path: Path, previous: Release) -> None:
    cluster = Cluster(tmp_path, 1, clients=2)
    server, new, old = cluster.agents
    server.prefix = old.prefix = previous.prefix

    def send(node: str) -> bytes:
        return new.status_of("PUT", f"/v1/agent-command/{node}", {"Action": "enable-maintenance"})[2]

    try:
        cluster.start()
        assert "AgentCommand" not in server.log() + new.log()
        assert b"upgrade the servers" in send(new.name)
        CURRENT.start(server)
        until(lambda: send(new.name) == b"{}", "the command to succeed")
        until(lambda: b"upgrade its agent" in send(old.name), "the refusal for the older agent")
    finally:
        cluster.stop()
