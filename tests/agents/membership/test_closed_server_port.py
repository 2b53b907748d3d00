"""A server that reaches the others, but that none of them reaches, says so."""

from pathlib import Path

from discovery.base.error_texts import NO_INCOMING_CONNECTIONS
from tests.framework.agents import SEEDS, SHORT_TIMEOUTS, Cluster, running
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until


def test_server_reports_that_no_other_server_connects(tmp_path: Path) -> None:
    with run_virtual_agents(SEEDS[0]), running(Cluster(tmp_path, 3, flags=[SHORT_TIMEOUTS])) as cluster:
        blocked = cluster.followers()[0]
        others = [server for server in cluster.servers if server is not blocked]
        current_links().cut(others, blocked, both_ways=False)
        reason = f"3 of 3 voters reachable; {NO_INCOMING_CONNECTIONS} at {blocked.address}:8300".encode()
        until(lambda: reason in blocked.status_of("PUT", "/v1/kv/key")[2], "the reason")
        assert "open the server port in the firewall" in blocked.log()
        assert not any(NO_INCOMING_CONNECTIONS in server.log() for server in others)
