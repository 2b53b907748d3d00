"""Moves a large tree into a range and back while clients write to it through a client agent.

    python -m benchmarks.parts.ranges_move [--keys 500000] [--writers 16] [--pause 0.02] [--size 64] [--stacks]

Prints for each move its duration, the failed requests, the longest write, and the longest callbacks of the servers and their
range processes in CPU time (`traced_agent`). Then checks all keys. --pause 0 makes a flood. Exits with 1 if a request has
failed or a write is lost. The goals are at most 1 s for a write, and 50 ms for a callback.
"""

import argparse
import asyncio
import base64
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

from tests.framework.agents import SHORT_TIMEOUTS, Agent
from tests.framework.features.ranges import RangeCluster, run_ranges
from tests.framework.samples.archives import pack
from tests.framework.schema import SCHEMA
from tests.framework.waiting import until
from tests.framework.workloads.bulk_writes import connect

from discovery.model.commands import KV
from discovery.state.store import StateStore
from discovery.wire import archive

from .loop_callbacks import SETTINGS, TIMEOUT, Trace, trace

PREFIX: Final = "many/"
KEYS_PER_WRITER: Final = 1000
SHOWN: Final = 3
"""Number of callbacks, and of errors, that are printed for a move."""


class Writers:
    """Clients that each overwrite their own keys in turn, which lie between the old keys."""

    def __init__(self, agent: Agent, options: argparse.Namespace) -> None:
        self._agent, self._options = agent, options
        self._numbers = [count() for _ in range(options.writers)]
        self.acknowledged: dict[str, bytes] = {}
        self.failures: list[str] = []

    async def write_during(self, work: Callable[[], object]) -> list[float]:
        """Write until `work` has returned in a thread. Return the seconds that each write took."""
        working, waits = asyncio.ensure_future(asyncio.to_thread(work)), list[float]()

        async def write(writer: int) -> None:
            send = await connect(self._agent.address)
            while not working.done():
                number = next(self._numbers[writer])
                key = f"{PREFIX}{number % KEYS_PER_WRITER * self._options.keys // KEYS_PER_WRITER:07d}-{writer}"
                value, started = str(number).encode().ljust(self._options.size), time.monotonic()
                try:
                    await send("PUT", f"/v1/kv/{key}", value)
                    self.acknowledged[key] = value
                except RuntimeError as error:
                    self.failures.append(str(error))
                    self.acknowledged.pop(key, None)
                waits.append(time.monotonic() - started)
                await asyncio.sleep(self._options.pause)

        await asyncio.gather(working, *map(write, range(self._options.writers)))
        return waits

    def count_lost(self) -> int:
        """Return how many acknowledged writes and old keys the cluster lacks."""
        rows = self._agent.http("GET", f"/v1/kv/{PREFIX}?recurse&consistent", timeout=TIMEOUT)
        found = {row["Key"]: base64.b64decode(row["Value"]) for row in rows}
        old_keys: int = self._options.keys
        lost = sum(found.get(key) != value for key, value in self.acknowledged.items())
        return lost + sum(f"{PREFIX}{number:07d}" not in found for number in range(old_keys))


def create_backup(keys: int) -> bytes:
    """Return an archive with the old keys. To restore it is much faster than to write them."""
    store = StateStore(SCHEMA)
    store.apply([KV("set", f"{PREFIX}{number:07d}", b"a small value") for number in range(keys)])
    meta = archive.ArchiveMeta(archive.VERSION, "1-1-1", store.index, 1, None, {}, 1, 0)
    return pack(meta, b"".join(store.capture().chunks()))


def measure(name: str, move: Callable[[], object], writers: Writers, traces: Sequence[Trace]) -> bool:
    """Run a move under load and print its figures. Return whether no request has failed and no write is lost."""
    for each in traces:
        each.read_new(name)
    started = time.monotonic()
    waits = sorted(asyncio.run(writers.write_during(move)))
    seconds = time.monotonic() - started
    callbacks = sorted((callback for each in traces for callback in each.read_new(name)), reverse=True)
    lost = writers.count_lost()
    print(
        f"{name}: {seconds:.1f} s, {len(waits)} writes, {len(writers.failures)} failed, {lost} lost,"
        f" p99 {waits[len(waits) * 99 // 100]:.2f} s, longest {waits[-1]:.2f} s"
    )
    for callback in callbacks[:SHOWN]:
        print(f"{callback.milliseconds:7.0f} ms in {callback.server}  {callback.name}  {' | '.join(callback.stack)}")
    print(*writers.failures[:SHOWN], sep="\n", flush=True)
    return not (lost or writers.failures)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=500_000)
    parser.add_argument("--writers", type=int, default=16)
    parser.add_argument("--pause", type=float, default=0.02, help="seconds between two writes of a writer")
    parser.add_argument("--size", type=int, default=64, help="bytes of each written value")
    parser.add_argument("--stacks", action="store_true")
    options = parser.parse_args()
    backup = create_backup(options.keys)
    with tempfile.TemporaryDirectory(prefix="discovery-move-") as directory:
        cluster = RangeCluster(Path(directory), clients=1, flags=[SHORT_TIMEOUTS, "-log-level=info", f"-hcl={SETTINGS}"])
        traces = [trace(server, Path(directory), with_stacks=options.stacks) for server in cluster.servers]
        with run_ranges(cluster):
            cluster.leader().http("PUT", "/v1/snapshot", backup, timeout=TIMEOUT)
            until(lambda: cluster.clients[0].put("ready", b"x"), "a write through the client agent")
            writers = Writers(cluster.clients[0], options)
            moves = {"create": partial(cluster.create, PREFIX), "delete": partial(cluster.delete, PREFIX)}
            results = [measure(name, move, writers, traces) for name, move in moves.items()]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
