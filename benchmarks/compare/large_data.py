"""Measures memory, disk traffic, restart, catch-up and backup of three servers with a gigabyte of values.

The load consists of random values of 1 to 100 KB. These steps follow it:
  steady    17,000 writes of 1 KB to 1,000 keys at --rate, which is two snapshot thresholds
  restart   SIGKILL of a follower and a new start, without writes
  lag       a follower misses 19,000 writes, and starts again while writes of --lag-kib continue at --rate
  backup    saving and restoring a snapshot (etcd: only saving)
Memory is anonymous resident memory, so the mapped files of Consul and etcd do not count. 1 GiB needs up to 13 GB of disk.
"""

import contextlib
import itertools
import math
import random
import shutil
import statistics
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator

from tests.framework.agents import HTTP_PORT, Agent

from benchmarks.support.measuring import read_proc_figure

from .comparison import Run, add_steps, compare, create_parser
from .servers import (
    ETCD_PORT,
    FAILURES,
    MIB,
    Servers,
    count_snapshots_installed,
    count_snapshots_taken,
    format_snapshot_settings,
    get_pid,
    read_mebibytes,
    sum_cpu_seconds,
    time_until,
)
from .writers import Writers

NOISE = random.Random(1).randbytes(4 * MIB)


def generate_large_values(mebibytes: int) -> Iterator[tuple[str, bytes]]:
    generator, total = random.Random(2), 0
    for number in itertools.count():
        if total >= mebibytes * MIB:
            return
        offset, size = generator.randrange(3 * MIB), generator.randint(1000, 100_000)
        total += size
        yield f"data/{number}", NOISE[offset : offset + size]


def generate_small_values(count: int, kilobytes: int = 1) -> Iterator[tuple[str, bytes]]:
    return ((f"hot/{number % 1000}", NOISE[number % MIB : number % MIB + kilobytes * 1000]) for number in range(count))


class Steps:
    """Steps of one run."""

    def __init__(self, run: Run, servers: Servers) -> None:
        self._add, self._options, self._servers = run.add, run.options, servers
        self._backup = run.directory / "backup"
        self._timeout_seconds = 2 * run.options.timeout
        self._peak_mebibytes = dict.fromkeys(servers.all, 0.0)

    def watch_memory(self, stop: threading.Event) -> None:
        """Record the peak of each server until `stop` is set. Kill them all before they fill the machine."""
        while not stop.wait(0.1):
            sizes = {server: read_mebibytes(server, "RssAnon") for server in self._servers.all}
            for server, size in sizes.items():
                self._peak_mebibytes[server] = max(size, self._peak_mebibytes[server])
            if sum(sizes.values()) > self._options.max_gib * 1024:
                print(f"The servers are killed: they use {sum(sizes.values()):,.0f} MiB, more than --max-gib.", file=sys.stderr)
                for server in self._servers.all:
                    server.kill()
                return

    def _read_disk_bytes(self) -> float:
        return statistics.mean(read_proc_figure(get_pid(server), "io", "write_bytes") for server in self._servers.all)

    @contextlib.contextmanager
    def _measure_cost(self, step: str) -> Iterator[None]:
        self._peak_mebibytes = dict.fromkeys(self._servers.all, 0.0)
        term, cpu_seconds = self._servers.read_term(), sum_cpu_seconds(self._servers.all)
        yield
        self._add(f"{step}: CPU s of all servers", sum_cpu_seconds(self._servers.all) - cpu_seconds)
        self._add(f"{step}: MiB of the largest server, peak", max(self._peak_mebibytes.values()))
        self._add(f"{step}: new Raft terms", self._servers.read_term() - term)

    def write(self, step: str, pairs: Iterator[tuple[str, bytes]], rate: float = math.inf) -> None:
        def is_disk_idle() -> bool:
            before = self._read_disk_bytes()
            time.sleep(1)
            return self._read_disk_bytes() - before < MIB

        leader = self._servers.find_leader()
        disk_bytes, snapshots = self._read_disk_bytes(), count_snapshots_taken(leader)
        with self._measure_cost(step):
            writers = Writers(self._servers, pairs, self._timeout_seconds, rate=rate).join()
            # The snapshots that the writes cause belong to their cost. They start within the snapshot interval.
            time.sleep(5)
            time_until(is_disk_idle, 15, 0)
        if not writers.written_bytes:
            raise OSError(f"{step}: all writes failed")
        self._add(f"{step}: MiB written by clients", writers.written_bytes / MIB)
        self._add(f"{step}: writes per second", writers.per_second)
        self._add(f"{step}: p99 ms", writers.compute_percentile_ms(0.99))
        self._add(f"{step}: slowest write ms", writers.compute_percentile_ms(1))
        self._add(f"{step}: failed attempts", writers.errors)
        self._add(f"{step}: snapshots of one server", count_snapshots_taken(leader) - snapshots)
        self._add(
            f"{step}: disk bytes of one server per byte of values", (self._read_disk_bytes() - disk_bytes) / writers.written_bytes
        )
        self._add(f"{step}: MiB of the largest server, after", max(read_mebibytes(each, "RssAnon") for each in self._servers.all))

    def restart(self, step: str, server: Agent) -> None:
        installed = count_snapshots_installed(server)
        self._peak_mebibytes[server] = 0
        server.start()
        self._add(f"{step}: s until the follower has caught up", self._servers.time_catch_up(server, self._options.timeout))
        self._add(f"{step}: its CPU s", sum_cpu_seconds([server]))
        self._add(f"{step}: its MiB, peak", self._peak_mebibytes[server])
        self._add(f"{step}: snapshots that it installed", count_snapshots_installed(server) - installed)

    def lag(self) -> None:
        options, follower = self._options, self._servers.find_follower()
        follower.kill()
        Writers(self._servers, generate_small_values(19_000 // options.shrink), options.timeout, connections=32).join()
        writers = Writers(self._servers, generate_small_values(10**7, options.lag_kib), self._timeout_seconds, rate=options.rate)
        time_until(lambda: len(writers.latencies_ms) > options.rate * 8, 15)
        self.restart("lag", follower)
        self._add("lag: writes per second meanwhile", writers.stop().per_second)

    def time_beside_writes(self, step: str, action: Callable[[], None]) -> None:
        with self._measure_cost(step):
            writers = Writers(self._servers, generate_small_values(10**5), self._timeout_seconds, connections=1, rate=20)
            started = time.monotonic()
            try:
                action()
                self._add(f"{step}: s", time.monotonic() - started)
            except FAILURES as error:
                print(f"{step} failed: {error!r}", file=sys.stderr)
                self._add(f"{step}: s", math.inf)
            self._add(f"{step}: slowest other write ms", writers.stop().compute_percentile_ms(1))

    def save(self) -> None:
        path, body = (
            (f"{ETCD_PORT}/v3/maintenance/snapshot", b"{}") if self._servers.is_etcd else (f"{HTTP_PORT}/v1/snapshot", None)
        )
        url = f"http://{self._servers.find_leader().address}:{path}"
        with urllib.request.urlopen(url, body, self._timeout_seconds) as response, self._backup.open("wb") as file:
            shutil.copyfileobj(response, file, MIB)

    def restore(self) -> None:
        url = f"http://{self._servers.find_leader().address}:{HTTP_PORT}/v1/snapshot"
        with self._backup.open("rb") as file:
            request = urllib.request.Request(url, file, {"Content-Length": str(self._backup.stat().st_size)}, method="PUT")
            urllib.request.urlopen(request, timeout=self._timeout_seconds).close()


def measure(run: Run) -> None:
    options = run.options
    settings, etcd_api = format_snapshot_settings(options.shrink), options.api == "etcd"
    with (
        Servers(run.system, run.program, run.directory, size=options.servers, settings=settings, etcd_api=etcd_api) as servers,
        contextlib.ExitStack() as stack,
    ):
        servers.start()
        steps = Steps(run, servers)
        stop = threading.Event()
        stack.callback(stop.set)
        threading.Thread(target=steps.watch_memory, args=(stop,), daemon=True).start()
        steps.write("load", generate_large_values(options.mib))
        if "steady" in options.only:
            steps.write("steady", generate_small_values(17_000 // options.shrink), options.rate)
        files = (path for path in servers.all[0].data_dir.rglob("*") if path.is_file())
        run.add("MiB on the disk of one server", sum(path.stat().st_size for path in files) / MIB)
        if "restart" in options.only:
            follower = servers.find_follower()
            follower.kill()
            steps.restart("restart", follower)
        if "lag" in options.only and options.servers > 1:
            steps.lag()
        if "backup" in options.only:
            steps.time_beside_writes("save", steps.save)
            if not servers.is_etcd:
                steps.time_beside_writes("restore", steps.restore)


def main() -> None:
    parser = create_parser(__doc__, ("consul", "etcd"))
    add_steps(parser, ("steady", "restart", "lag", "backup"))
    parser.add_argument("--api", choices=("kv", "etcd"), default="kv", help="API of the writes: kv compares with Consul.")
    parser.add_argument("--mib", type=int, default=1024, help="Size of the load.")
    parser.add_argument("--rate", type=int, default=1000, help="Writes per second in the steps steady and lag.")
    parser.add_argument("--lag-kib", type=int, default=1, help="Size of the values in the step lag.")
    parser.add_argument("--timeout", type=int, default=120, help="Seconds for a catch-up. Other steps get twice as long.")
    parser.add_argument("--max-gib", type=float, default=11, help="Memory of all servers at which they are killed.")
    parser.add_argument("--servers", type=int, default=3, help="Number of servers.")
    parser.add_argument("--shrink", type=int, default=1, help="Divisor of the Raft settings and the numbers of small writes.")
    options = parser.parse_args()
    setattr(options, "consul" if options.api == "etcd" else "etcd", None)
    compare(options, measure)


if __name__ == "__main__":
    main()
