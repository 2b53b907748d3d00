"""Measures writes and a snapshot transfer with five servers in three zones (2, 2, 1), and a delay between the zones.

A proxy delays TCP and UDP. It does not limit the bytes in flight, so the figures show the limits of the programs alone. Steps:
  small     writes of 100 bytes on 1 and on 64 connections
  large     writes of 100 KB on 64 connections, until --mib are stored
  catch_up  a server in another zone than the leader needs a snapshot of that data, while 25 writes a second continue.
            The snapshot threshold and the trailing logs are small enough that this equals 1,000 writes a second.
  rolling   only on request: the followers in other zones than the leader restart in turn, each after the previous one has
            caught up. Use a round trip above the heartbeat interval of 100 ms.
"""

import contextlib
import itertools
import random
import sys
import time
from collections.abc import Iterator

from tests.framework.agents import SERVER_PORT, Agent
from tests.framework.faults.latency import DelayingProxy

from .comparison import Run, add_steps, compare, create_parser
from .servers import (
    MIB,
    TRAILING_LOGS,
    Servers,
    count_snapshots_installed,
    count_snapshots_taken,
    format_snapshot_settings,
    time_until,
)
from .writers import Writers

ZONES = (0, 0, 1, 1, 2)
SHRINK = 40
NOISE = random.Random(1).randbytes(100_000)


def generate_small_values() -> Iterator[tuple[str, bytes]]:
    return ((f"small/{number % 1000}", NOISE[:100]) for number in itertools.count())


def find_distant_followers(servers: Servers, proxy: DelayingProxy) -> list[Agent]:
    leader = servers.find_leader()
    return [server for server in servers.all if proxy.is_distant(server, leader)]


def add_throughput(run: Run, step: str, bytes_per_second: float) -> None:
    run.add(f"{step}: MiB per second", bytes_per_second / MIB)
    run.add(f"{step}: KiB per round trip", bytes_per_second / 1024 * run.options.round_trip_ms / 1e3)


def measure_catch_up(run: Run, servers: Servers, proxy: DelayingProxy) -> None:
    leader, follower = servers.find_leader(), find_distant_followers(servers, proxy)[0]
    follower.kill()
    Writers(servers, itertools.islice(generate_small_values(), 2 * TRAILING_LOGS // SHRINK), 60, connections=64).join()
    taken = count_snapshots_taken(leader)
    writers = Writers(servers, generate_small_values(), 60 + run.options.timeout, connections=8, rate=1000 / SHRINK)
    time_until(lambda: count_snapshots_taken(leader) > taken, 60)
    totals = [(time.monotonic(), 0)]

    def count_bytes(receiver: tuple[str, int], size: int) -> None:
        if receiver == (follower.address, SERVER_PORT):
            totals.append((time.monotonic(), totals[-1][1] + size))

    proxy.on_delivery = count_bytes
    follower.start()
    run.add("catch-up: s", servers.time_catch_up(follower, run.options.timeout))
    writers.stop()
    installed, received = count_snapshots_installed(follower), totals[-1][1]
    run.add("catch-up: snapshots installed", installed)
    run.add("catch-up: MiB received", received / MIB)
    # The rate is that of the middle 80 % of the first transfer.
    size = min(received, run.options.mib * MIB)
    start, end = (next(moment for moment, total in totals if total >= share * size) for share in (0.1, 0.9))
    if installed and end > start:
        add_throughput(run, "catch-up, transfer", 0.8 * size / (end - start))
    else:
        print(f"{run.system}: no snapshot was sent, or it was too small to measure its rate. Raise --mib.", file=sys.stderr)


def measure_rolling_restart(run: Run, servers: Servers, proxy: DelayingProxy) -> None:
    term, durations = servers.read_term(), []
    for follower in find_distant_followers(servers, proxy):
        follower.kill()
        time_until(lambda: servers.write("missed"), 10)
        follower.start()
        durations.append(servers.time_catch_up(follower, run.options.timeout))
    run.add("rolling restart: s until the slowest follower has caught up", max(durations))
    run.add("rolling restart: s until a write afterwards", time_until(lambda: servers.write("after"), run.options.timeout))
    run.add("rolling restart: new Raft terms", servers.read_term() - term)


def measure(run: Run) -> None:
    options, program = run.options, run.program
    if options.fsync_ms:
        # With -D the server stays our child process, so that it can be killed.
        tracer = ["strace", "-D", "-f", "-qq", "--seccomp-bpf", "-o", "/dev/null", "-e", "trace=fsync,fdatasync"]
        program = [*tracer, "-e", f"inject=fsync,fdatasync:delay_exit={options.fsync_ms}ms", *program]
    with (
        contextlib.closing(DelayingProxy(options.round_trip_ms / 1e3)) as proxy,
        Servers(run.system, program, run.directory, size=len(ZONES), settings=format_snapshot_settings(SHRINK)) as servers,
    ):
        for server, zone in zip(servers.all, ZONES, strict=True):
            proxy.add(server, zone)
        servers.start()
        for connections in (1, 64) if "small" in options.only else ():
            writers = Writers(servers, generate_small_values(), options.seconds, connections=connections).join()
            run.add(f"100 B, {connections} connections: writes per second", writers.per_second)
            run.add(f"100 B, {connections} connections: median ms", writers.compute_percentile_ms(0.5))
        if "large" in options.only or "catch_up" in options.only:
            values = ((f"large/{number}", NOISE) for number in range(options.mib * MIB // len(NOISE)))
            writers = Writers(servers, values, 90, connections=64).join()
            add_throughput(run, "100 KB, 64 connections", writers.written_bytes / writers.seconds)
            run.add("100 KB, 64 connections: median ms", writers.compute_percentile_ms(0.5))
        if "catch_up" in options.only:
            measure_catch_up(run, servers, proxy)
        if "rolling" in options.only:
            measure_rolling_restart(run, servers, proxy)


def main() -> None:
    parser = create_parser(__doc__)
    add_steps(parser, ("small", "large", "catch_up"), ("rolling",))
    parser.add_argument("--seconds", type=int, default=5, help="Duration of each measurement of small writes.")
    parser.add_argument("--mib", type=int, default=48, help="Size of all large values.")
    parser.add_argument("--round-trip-ms", type=float, default=40, help="Round trip between two zones.")
    parser.add_argument("--fsync-ms", type=int, default=0, help="Delay of each fsync. Needs strace.")
    parser.add_argument("--timeout", type=int, default=120, help="Seconds for a catch-up.")
    compare(parser.parse_args(), measure)


if __name__ == "__main__":
    main()
