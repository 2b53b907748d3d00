"""DNS throughput recovers while a client keeps asking for many names in turn. Each catalog read costs virtual CPU time."""

import asyncio
import itertools
from typing import Any, Final, cast

from dnslib import DNSRecord

from discovery.dns.cache import REFRESH_SECONDS
from discovery.dns.options import DnsOptions
from discovery.model.rpc.delegate import WatchedReply
from tests.unit.dns.catalog import FakeCatalog
from tests.unit.dns.helpers import make_server
from tests.unit.local.helpers import VirtualLoop, now, simulate

NAMES: Final = 200
MISS_SECONDS: Final = 2 * REFRESH_SECONDS / NAMES
"""CPU time of a miss. A pass over all names takes so long that each response is due for a refresh before its next use."""
HIT_SECONDS: Final = MISS_SECONDS / 20
OUTSTANDING: Final = 20


def use_cpu(seconds: float) -> None:
    cast(VirtualLoop, asyncio.get_running_loop()).use_cpu(seconds)


class SlowCatalog(FakeCatalog):
    async def call_watched(self, method: str, request: Any) -> WatchedReply[Any]:
        use_cpu(MISS_SECONDS)
        return await super().call_watched(method, request)


class Load:
    """Client that keeps `OUTSTANDING` queries in flight, like dnsperf."""

    def __init__(self, catalog: FakeCatalog) -> None:
        self.is_catching_up = False
        self.server = make_server(catalog, DnsOptions(), is_catching_up=lambda: self.is_catching_up)
        self.responses: list[bytes] = []
        self._queries = itertools.cycle(
            [bytes(DNSRecord.question(f"s{number}.service.consul").pack()) for number in range(NAMES)]
        )
        self._sent = 0

    async def run(self, seconds: float) -> None:
        end = now() + seconds
        while now() < end:
            for packet in itertools.islice(self._queries, OUTSTANDING - self._sent + len(self.responses)):
                self._sent += 1
                use_cpu(HIT_SECONDS)
                if response := self.server.find_cached_response(packet, "10.0.0.1", now(), tcp=False):
                    self.responses.append(response)
                else:
                    self.server.handle_query(packet, "10.0.0.1", self.responses.append, tcp=False)
            await asyncio.sleep(0)


def test_cache_recovers_when_one_pass_takes_longer_than_its_refresh_time() -> None:
    async def scenario() -> None:
        catalog = SlowCatalog()
        node = catalog.add_node("n", "10.0.0.2")
        for number in range(NAMES):
            catalog.add_service(node, f"s{number}", 80)
        load = Load(catalog)
        await load.run(8 * REFRESH_SECONDS)
        before, reads = len(load.responses), len(catalog.calls)
        await load.run(4 * REFRESH_SECONDS)
        without_cache = 4 * REFRESH_SECONDS / MISS_SECONDS
        assert len(load.responses) - before > 4 * without_cache
        assert len(catalog.calls) - reads >= NAMES, "responses must still be refreshed"

        catalog.remove("s7")
        changed = len(load.responses) + OUTSTANDING
        await load.run(3 * REFRESH_SECONDS)
        later = map(DNSRecord.parse, load.responses[changed:])
        assert {len(response.rr) for response in later if response.q.qname == "s7.service.consul"} == {0}

        # The watches of such a server do not report changes, so the usual refresh time applies.
        load.is_catching_up = True
        await load.run(REFRESH_SECONDS)
        hits = load.server.hits
        await load.run(REFRESH_SECONDS)
        assert load.server.hits - hits < NAMES
        await load.server.stop()

    simulate(scenario())
