"""Measures failover: seconds from a failure of the leader to the next acknowledged write through another server.

Three servers run at `raft_multiplier = 1`, in a network namespace of their own. That needs root, or `unshare --map-root-user`
before the command. A write without a response is repeated after 0.1 s, which limits the error of a figure. Steps:
  killed       the leader's process ends by SIGKILL, so its machine closes the connections and rejects new ones
  unreachable  the leader's machine stops: all packets to and from its address are dropped, and its connections stay open
  paused       a follower is paused for five seconds, which must not cause an election
"""

import contextlib
import math
import random
import signal
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from tests.framework.agents import Agent
from tests.framework.namespaces import isolate_process
from tests.framework.waiting import until

from .comparison import Run, add_steps, compare, create_parser
from .servers import Servers, time_until
from .varied_load import harden

PAUSE_SECONDS, ATTEMPT_SECONDS = 5.0, 0.1
DROP_TABLE = 7
Failure = Callable[[Agent], contextlib.AbstractContextManager[None]]


def run_ip(*commands: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def create_network() -> None:
    """Enter a new network namespace, whose routing table `DROP_TABLE` loses all packets.

    The table leads to an interface whose other end ignores them. With a blackhole route, `connect` would fail at once.
    """
    isolate_process()
    run_ip("link add name void type veth peer name void-end", "link set void arp off up", "link set void-end up")
    Path("/proc/sys/net/ipv4/conf/void/route_localnet").write_text("1")
    # By default, the rule for local addresses precedes all others.
    run_ip(f"route add default dev void table {DROP_TABLE}", "rule add pref 100 lookup local", "rule del pref 0")


@contextlib.contextmanager
def killed(server: Agent) -> Iterator[None]:
    server.kill()
    yield


@contextlib.contextmanager
def unreachable(server: Agent) -> Iterator[None]:
    rules = [f"pref 10 {direction} {server.address} lookup {DROP_TABLE}" for direction in ("to", "from")]
    run_ip(*(f"rule add {rule}" for rule in rules))
    # Otherwise the server could still send from another loopback address.
    server.signal(signal.SIGSTOP)
    yield
    server.kill()
    run_ip(*(f"rule del {rule}" for rule in rules))


def wait_until_healthy(servers: Servers) -> None:
    """Wait until all servers are voters, are up to date, and know each other by gossip."""

    def is_healthy() -> bool:
        health = servers.find_leader().http("GET", "/v1/operator/autopilot/health")
        members = (member for server in servers.all for member in server.http("GET", "/v1/agent/members"))
        return bool(health["Healthy"]) and health["FailureTolerance"] == 1 and sum(each["Status"] == 1 for each in members) == 9

    until(is_healthy, "a healthy cluster", 120)


def time_failover(servers: Servers, fail: Failure, number: int) -> float:
    leader = servers.find_leader()
    follower = [server for server in servers.all if server is not leader][number % 2]
    write = partial(follower.http, "PUT", "/v1/kv/failover", b"x", timeout=ATTEMPT_SECONDS)
    # The failure must not always come at the same point of the servers' timers.
    time.sleep(random.random())
    until(write, "a write before the failure")
    with fail(leader):
        seconds = time_until(lambda: write() is True, 120, 0.005)
    assert seconds < math.inf, "no write succeeded within two minutes"
    servers.time_catch_up(leader.start(), 120)
    wait_until_healthy(servers)
    return seconds


def count_elections_after_pause(servers: Servers) -> int:
    follower, term = servers.find_follower(), servers.read_term()
    follower.signal(signal.SIGSTOP)
    time.sleep(PAUSE_SECONDS)
    follower.signal(signal.SIGCONT)
    servers.time_catch_up(follower, 120)
    wait_until_healthy(servers)
    return servers.read_term() - term


FAILURES: dict[str, Failure] = {"killed": killed, "unreachable": unreachable}


def measure(run: Run) -> None:
    with Servers(run.system, run.program, run.directory, settings=harden(run) if run.options.hardened else "") as servers:
        servers.start()
        wait_until_healthy(servers)
        for name, fail in FAILURES.items():
            if name in run.options.only:
                times = [time_failover(servers, fail, number) for number in range(run.options.trials)]
                for label, seconds in (("median", statistics.median(times)), ("best", min(times)), ("worst", max(times))):
                    run.add(f"leader {name}: s until the next write, {label}", seconds)
        if "paused" in run.options.only:
            run.add("follower paused: new Raft terms", count_elections_after_pause(servers))


def main() -> None:
    parser = create_parser(__doc__)
    add_steps(parser, (*FAILURES, "paused"))
    parser.add_argument("--trials", type=int, default=20, help="Number of failures of each kind in a round.")
    parser.add_argument("--hardened", action="store_true", help="The settings that `discovery init` writes.")
    options = parser.parse_args()
    create_network()
    compare(options, measure)


if __name__ == "__main__":
    main()
