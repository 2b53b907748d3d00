"""Accepted and rejected writes that one release has in its log, and that the other one replays."""

import random
from pathlib import Path

import pytest

from discovery.model.mesh.config_entries import CHAIN_KINDS, PROTOCOL_KINDS
from tests.features.mesh.security.expensive_entries import HTTP, entry, last_index, request, write
from tests.features.mesh.state.random_entries import COLLIDING, generate_entry
from tests.framework.agents import Agent, Cluster, running

from . import judged_writes
from .releases import CURRENT, Release


def test_log_with_refused_commands_gives_the_same_state_in_both_releases(server: Agent, previous: Release) -> None:
    previous.start(server)
    outcomes, logged = [], set()
    for each in judged_writes.list_writes("alpha"):
        before = last_index(server)
        outcomes.append(judged_writes.send(server, each, "alpha"))
        if not each.is_accepted and last_index(server) != before:
            logged.add(each.path)
    assert logged >= {"connect/intentions", "catalog/register", "txn"}
    expected = judged_writes.read_state(server, "alpha")
    server.kill()
    assert judged_writes.read_state(CURRENT.start(server), "alpha") == expected

    assert list(judged_writes.send_all(server, "beta")) == outcomes
    expected = judged_writes.read_state(server, "alpha", "beta")
    server.kill()
    assert judged_writes.read_state(previous.start(server), "alpha", "beta") == expected
    assert not list(server.data_dir.glob("raft/snapshots/*.snapshot"))


@pytest.mark.long
@pytest.mark.parametrize("is_rollback", [False, True])
def test_replay_of_generated_entries_gives_the_same_state(tmp_path: Path, previous: Release, is_rollback: bool) -> None:
    def read_entries() -> list[object]:
        return [server.http("GET", f"/v1/config/{kind}?consistent") for kind in (*CHAIN_KINDS, *PROTOCOL_KINDS)]

    rng = random.Random(0)
    writer = CURRENT if is_rollback else previous
    reader = previous if is_rollback else CURRENT
    with running(Cluster(tmp_path, 1)) as cluster:
        [server] = cluster.servers
        write(writer.start(server), HTTP)
        for _ in range(400):
            kind, name, fields = generate_entry(rng, COLLIDING)
            if kind != "proxy-defaults":
                request(server, "PUT", "config", entry(kind, name, **fields))
        expected = read_entries()
        server.kill()
        reader.start(server)
        assert read_entries() == expected
