"""Configuration entries above a limit that the previous release has written to its log."""

import random
from pathlib import Path

import pytest

from discovery.state.discovery_chain import CHAIN_KINDS, PROTOCOL_KINDS
from tests.cluster.agents import Cluster, background, running, until
from tests.security.test_entry_costs import HTTP, PAIR, SHAPES, WARNING, entry, request, write
from tests.state.test_chain_check import COLLIDING, generate_entry

from .releases import CURRENT, Release


@pytest.mark.long
def test_entry_that_stops_the_previous_release_is_named_and_deleted(tmp_path: Path, previous: Release) -> None:
    resolver, router = SHAPES["routes x datacenters"](5000, 5000)
    with running(Cluster(tmp_path, 1)) as cluster, background() as pool:
        [server] = cluster.servers
        assert request(server, "PUT", "config", SHAPES["routes x datacenters"](500, 800)[0])[0] == 400
        write(previous.start(server), HTTP, resolver)
        pool.submit(request, server, "PUT", "config", router)
        files = server.data_dir / "raft"
        until(lambda: any(b"service-router" in each.read_bytes() for each in files.rglob("*") if each.is_file()), "the entry")
        server.kill()

        CURRENT.start(server)
        until(lambda: f'{WARNING}, delete or shrink it: kind="discovery chain" name=web' in server.log(), "the warning")
        assert request(server, "GET", "config/service-router/web")[0] == 200
        assert request(server, "GET", "discovery-chain/web")[0] == 400
        server.http("DELETE", "/v1/config/service-router/web")
        server.http("DELETE", "/v1/config/service-resolver/web")
        assert request(server, "GET", "discovery-chain/web")[0] == 200


@pytest.mark.long
def test_replay_of_generated_entries_gives_the_state_of_the_previous_release(tmp_path: Path, previous: Release) -> None:
    def read_entries() -> list[object]:
        return [server.http("GET", f"/v1/config/{kind}?consistent") for kind in (*CHAIN_KINDS, *PROTOCOL_KINDS)]

    rng = random.Random(0)
    with running(Cluster(tmp_path, 1)) as cluster:
        [server] = cluster.servers
        write(previous.start(server), HTTP, *PAIR)
        for _ in range(400):
            kind, name, fields = generate_entry(rng, COLLIDING)
            # The previous release logs a contradictory entry, and refuses it when it is applied.
            if kind != "proxy-defaults":
                request(server, "PUT", "config", entry(kind, name, **fields))
        expected = read_entries()
        server.kill()
        CURRENT.start(server)
        assert read_entries() == expected
