"""Configuration entries that the previous release has written to its log."""

import random
from pathlib import Path

import pytest

from discovery.model.config_entries import CHAIN_KINDS, PROTOCOL_KINDS
from tests.cluster.agents import Cluster, running
from tests.features.mesh.state.test_chain_check import COLLIDING, generate_entry
from tests.security.test_entry_costs import HTTP, entry, request, write

from .releases import CURRENT, Release


@pytest.mark.long
def test_replay_of_generated_entries_gives_the_state_of_the_previous_release(tmp_path: Path, previous: Release) -> None:
    def read_entries() -> list[object]:
        return [server.http("GET", f"/v1/config/{kind}?consistent") for kind in (*CHAIN_KINDS, *PROTOCOL_KINDS)]

    rng = random.Random(0)
    with running(Cluster(tmp_path, 1)) as cluster:
        [server] = cluster.servers
        write(previous.start(server), HTTP)
        for _ in range(400):
            kind, name, fields = generate_entry(rng, COLLIDING)
            if kind != "proxy-defaults":
                request(server, "PUT", "config", entry(kind, name, **fields))
        expected = read_entries()
        server.kill()
        CURRENT.start(server)
        assert read_entries() == expected
