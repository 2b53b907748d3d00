"""Member of a gossip pool in its own process, so that tests can kill and stop it.

The first argument contains the options as a JSON object. Standard input carries commands as JSON lines `[method, argument...]`.
With the option `wait`, the member starts at the first line. For each event, it writes a JSON line with the type of the event
and the name of the member or user event.
"""

import asyncio
import json
import logging
import random
import sys
from contextlib import suppress
from typing import Any

from discovery.gossip.events import ClaimRefuted, Event, KeyringChanged, UserEvent
from discovery.gossip.timing import LAN, LOCAL
from discovery.membership.pool import GossipPool, JoinFailed, PoolOptions
from discovery.telemetry import Metrics


def describe_event(event: Event) -> list[object]:
    if isinstance(event, UserEvent):
        return ["UserEvent", event.name, event.payload.decode(errors="replace")]
    if isinstance(event, KeyringChanged):
        return ["KeyringChanged", [key.hex() for key in event.keys]]
    if isinstance(event, ClaimRefuted):
        return ["ClaimRefuted"]
    return [type(event).__name__, event.member.name]


def write_line(*values: object) -> None:
    print(json.dumps(values), flush=True)


async def main(options: dict[str, Any]) -> None:
    join, wait = options.pop("join", []), options.pop("wait", False)
    options["timing"] = {"LAN": LAN, "LOCAL": LOCAL}[options["timing"]]
    if options.get("keyring"):
        options["keyring"] = [bytes.fromhex(key) for key in options["keyring"]]
    metrics = Metrics()
    pool = GossipPool(
        PoolOptions(**options, merge_check=lambda _: None),
        on_event=lambda event: write_line(*describe_event(event)),
        rng=random.SystemRandom(),
        log=logging.getLogger(),
        metrics=metrics,
    )
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    if wait:
        write_line("ready")
        await reader.readline()
    await pool.start()
    while join:
        # Members that start at the same time may not listen yet.
        with suppress(JoinFailed):
            await pool.join(join)
            break
        await asyncio.sleep(0.2)
    if not wait:
        write_line("ready")
    async for line in reader:
        await run_command(pool, metrics, json.loads(line))
    await pool.stop()


async def run_command(pool: GossipPool, metrics: Metrics, command: list[Any]) -> None:
    match command:
        case ["leave"]:
            await pool.leave()
            write_line("left")
        case ["join", address]:
            await pool.join([address])
        case ["send_user_event", name, payload]:
            pool.send_user_event(name, payload.encode(), False)
        case ["members"]:
            write_line("members", {member.name: str(member.status) for member in pool.members()})
        case ["sent"]:
            write_line("sent", metrics.memberlist_udp_sent.total, metrics.memberlist_tcp_sent.total)
        case ["counters"]:
            write_line("counters", pool.counters())
        case _:
            raise ValueError(command)


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING, stream=sys.stderr)
    asyncio.run(main(json.loads(sys.argv[1])))
