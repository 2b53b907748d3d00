"""Use of a new capability while a server is down.

`tests/compatibility/upgrade` has clusters with servers of the previous release.
"""

from functools import partial
from pathlib import Path

from tests.framework.agents import Agent, Cluster, running
from tests.framework.waiting import until


def has_failed(observer: Agent, agent: Agent) -> bool:
    return any(member["Name"] == agent.name and member["Status"] == 4 for member in observer.http("GET", "/v1/agent/members"))


def test_follower_that_has_never_seen_a_failed_peer_leaves_the_decision_to_the_leader(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 5, flags=["-hcl=autopilot { cleanup_dead_servers = false }"])) as cluster:
        failed, restarted, *_ = cluster.followers()
        failed.kill()
        restarted.kill()
        others = [server for server in cluster.servers if server.process is not None]
        for server in others:
            until(partial(has_failed, server, failed), f"{server.name} to notice the failure", 90)
        restarted.start()
        until(restarted.leader, "the restarted server to know the leader")
        assert failed.name not in [member["Name"] for member in restarted.http("GET", "/v1/agent/members")]
        assert restarted.status_of("GET", "/v1/operator/range/list")[0] == 200
