"""Requests of an application to the client agent on its machine, and the thread in which applications run."""

import asyncio
import random
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from time import monotonic
from typing import Any, Final

import aiohttp
from dnslib import QTYPE, RCODE, DNSRecord

from tests.framework.agents import DNS_PORT, HTTP_PORT, Agent

from .judge import Judge

TIMEOUT_SECONDS: Final = 5.0
FAILURES: Final = (OSError, EOFError, aiohttp.ClientError)

Loop = Coroutine[Any, Any, None]
OnResolved = Callable[[str, str, set[str] | None, float], None]
"""Function that gets the node, the name, the addresses and the start of a DNS lookup."""


@dataclass
class Client:
    node: str
    address: str
    judge: Judge
    rng: random.Random
    http: aiohttp.ClientSession
    on_resolved: OnResolved

    @property
    def is_down(self) -> bool:
        return self.judge.is_down(self.node)

    async def pause(self, seconds: float) -> None:
        """Sleep, and then wait while the machine is lost or paused."""
        await asyncio.sleep(seconds)
        while self.is_down:  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    async def call(self, method: str, path: str, body: object = None, seconds: float = TIMEOUT_SECONDS) -> tuple[Any, str]:
        """Return the JSON body and the index of a response. Raises one of `FAILURES`."""
        url = f"http://{self.address}:{HTTP_PORT}/v1/{path}"
        async with asyncio.timeout(seconds), self.http.request(method, url, json=body, raise_for_status=True) as response:
            return await response.json(content_type=None), response.headers.get("X-Consul-Index", "0")

    async def read_health(self, service: str, options: str = "") -> set[str] | None:
        """Return the healthy addresses, or None after an error."""
        try:
            return list_addresses((await self.call("GET", f"health/service/{service}?passing{options}"))[0])
        except FAILURES:
            return None

    async def resolve(self, name: str, *, survives_outage: bool = True) -> set[str] | None:
        """Return the addresses of a name, or None after an error."""
        sent, addresses = monotonic(), None
        with suppress(*FAILURES):
            response = await self._ask(DNSRecord.question(name).pack())
            if response.header.rcode in (RCODE.NOERROR, RCODE.NXDOMAIN):
                addresses = {str(record.rdata) for record in response.rr if record.rtype == QTYPE.A}
        if survives_outage:
            self.on_resolved(self.node, name, addresses, sent)
        return addresses

    async def _ask(self, question: bytes) -> DNSRecord:
        """Ask over TCP, because a UDP response has only three addresses."""
        async with asyncio.timeout(TIMEOUT_SECONDS):
            reader, writer = await asyncio.open_connection(self.address, DNS_PORT)
            try:
                writer.write(len(question).to_bytes(2) + question)
                return DNSRecord.parse(await reader.readexactly(int.from_bytes(await reader.readexactly(2))))
            finally:
                writer.close()


def list_addresses(entries: list[Any]) -> set[str]:
    return {entry["Service"]["Address"] for entry in entries}


@contextmanager
def run_clients(
    agents: Sequence[Agent],
    token: str,
    judge: Judge,
    on_resolved: OnResolved,
    seed: int,
    start: Callable[[Client], Iterable[Loop]],
) -> Iterator[None]:
    """Run the loops from `start` for each agent, in a thread of their own. If one crashes, that is a problem of `judge`."""
    is_over = threading.Event()

    async def run() -> None:
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), headers={"X-Consul-Token": token}) as http:
            clients = [
                Client(each.name, each.address, judge, random.Random(f"{seed} {each.name}"), http, on_resolved) for each in agents
            ]
            running = asyncio.gather(*(loop for client in clients for loop in start(client)))
            while not (is_over.is_set() or running.done()):
                await asyncio.wait([running], timeout=0.5)
            if running.done():
                judge.problems[f"an application has crashed: {running.exception()!r}"] = monotonic()
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)

    thread = threading.Thread(target=lambda: asyncio.run(run()))
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
