"""A follower reports its condition to leaders of this release and of the previous one."""

import json
from functools import partial
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, Agent, Cluster, running
from tests.framework.command_line import run_in_process
from tests.framework.operations.leadership import elect
from tests.framework.waiting import until

from .releases import Release

BUG = """
from discovery.state.store import StateStore

apply = StateStore.apply_in_steps

def apply_or_fail(store, commands, results):
    if any(getattr(command, "key", "") == "poison" for command in commands):
        raise RuntimeError("planted")
    return apply(store, commands, results)

StateStore.apply_in_steps = apply_or_fail
"""


def read_health(server: Agent) -> dict[str, bool]:
    status, _, body = server.status_of("GET", "/v1/operator/autopilot/health")
    return {each["Name"]: each["Healthy"] for each in json.loads(body)["Servers"]} if status in (200, 429) else {}


@pytest.mark.long
def test_follower_that_cannot_apply_works_with_leaders_of_both_releases(tmp_path: Path, previous: Release) -> None:
    (tmp_path / "bug").mkdir()
    (tmp_path / "bug" / "sitecustomize.py").write_text(BUG)
    cluster = Cluster(tmp_path, 3, flags=["-hcl=performance { raft_multiplier = 3 }"])
    older, newer, frozen = cluster.servers
    older.prefix, frozen.prefix = previous.prefix, ["env", f"PYTHONPATH={tmp_path / 'bug'}"]
    with running(cluster):
        elect(cluster, newer)
        until(lambda: newer.put("poison", b""), "the write")
        text = f"Server {frozen.name} has been lagging since 20"

        def is_named(command: str, agent: Agent) -> bool:
            return text in run_in_process(command, address=f"{agent.address}:{HTTP_PORT}", variables={}).out

        for agent in (newer, frozen):
            until(partial(is_named, "status", agent), "the problem in status")
            until(partial(is_named, "doctor", agent), "the problem in doctor")
        until(lambda: read_health(older) == {older.name: True, newer.name: True, frozen.name: False}, "the health")

        elect(cluster, older)
        newer.kill()
        # The older leader now needs the replies of the frozen server for each write and each consistent read.
        until(lambda: older.put("key", b"new"), "a write")
        assert until(lambda: older.get("key", "&consistent"), "a confirmation of the leadership") == b"new"
        frozen.wait_for_value("key", b"new")
        assert "Traceback" not in older.log()
