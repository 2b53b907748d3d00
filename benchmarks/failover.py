"""Measures failover: seconds from SIGKILL of the leader to the next acknowledged write through another server.

Three servers run at `raft_multiplier = 1`. After the failovers a follower is paused for five seconds, which must not cause an
election. `--consul PROGRAM` measures a real Consul first.
"""

import argparse
import signal
import statistics
import tempfile
import time
from pathlib import Path

from tests.cluster.agents import SHORT_TIMEOUTS, Agent, Cluster, running, until

PAUSE = 5.0
ATTEMPT = 1.0
"""Seconds after which a write without a response is retried."""


def term(server: Agent) -> int:
    return int(server.http("GET", "/v1/agent/self")["Stats"]["raft"]["term"])


def is_healthy(cluster: Cluster) -> bool:
    """Return whether all servers are voters and up to date."""
    leader = cluster.leader()
    health = leader.http("GET", "/v1/operator/autopilot/health")
    return bool(health["Healthy"]) and health["FailureTolerance"] == 1


def write_through(server: Agent, key: str) -> None:
    while True:
        try:
            if server.http("PUT", f"/v1/kv/{key}", b"x", timeout=ATTEMPT) is True:
                return
        except (OSError, ValueError):
            time.sleep(0.005)


def measure_failover(cluster: Cluster, number: int) -> float:
    leader = cluster.leader()
    follower = cluster.followers()[number % 2]
    assert follower.put("before", b"x")
    killed = time.monotonic()
    leader.kill()
    write_through(follower, f"after/{number}")
    duration = time.monotonic() - killed
    leader.start().ready()
    until(lambda: is_healthy(cluster), "the cluster to recover", 120)
    return duration


def pause_causes_election(cluster: Cluster) -> bool:
    leader, follower = cluster.leader(), cluster.followers()[0]
    before = term(leader)
    follower.signal(signal.SIGSTOP)
    time.sleep(PAUSE)
    follower.signal(signal.SIGCONT)
    until(lambda: is_healthy(cluster), "the follower to recover", 120)
    return cluster.leader() is not leader or term(leader) != before


def run_trials(trials: int, program: str | None) -> float:
    with tempfile.TemporaryDirectory(prefix="discovery-failover-") as folder:
        cluster = Cluster(Path(folder), 3, flags=[SHORT_TIMEOUTS])
        if program is not None:
            for server in cluster.servers:
                server.program = [program]
        with running(cluster):
            until(lambda: is_healthy(cluster), "a healthy cluster", 120)
            times = [measure_failover(cluster, number) for number in range(trials)]
            election = pause_causes_election(cluster)
    name = "consul" if program else "discovery"
    median = statistics.median(times)
    print(f"{name}: {trials} failovers, median {median:.2f} s, best {min(times):.2f} s, worst {max(times):.2f} s", flush=True)
    print(f"{name}: a follower paused for {PAUSE:.0f} s caused {'an' if election else 'no'} election", flush=True)
    return median


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=20)
    parser.add_argument("--consul", metavar="PROGRAM")
    options = parser.parse_args()
    consul_median = run_trials(options.trials, options.consul) if options.consul else None
    our_median = run_trials(options.trials, None)
    if consul_median is not None:
        print(f"ratio of the medians: {our_median / consul_median:.2f}")


if __name__ == "__main__":
    main()
