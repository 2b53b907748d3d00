"""DNS server on loopback sockets, and a client that decodes its responses with dnspython."""

import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

import dns.asyncquery
import dns.edns
import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import msgspec

from discovery.acl.resolver import Identities
from discovery.dns.options import DnsOptions
from discovery.dns.server import DnsServer, LocalAgent
from discovery.dns.sockets import bind_all
from discovery.model.rpc.delegate import Delegate
from discovery.reads.records import Records
from discovery.telemetry import Metrics
from tests.unit.dns.catalog import FakeCatalog, reference_catalog
from tests.unit.http.identities import UNRESTRICTED

HOST = "127.0.0.1"
TIMEOUT_SECONDS = 30.0


class Response(msgspec.Struct):
    """Response as decoded by dnspython. The records are sorted texts with `<now>` as the SOA serial."""

    rcode: str
    flags: set[str]
    answer: list[str]
    authority: list[str]
    additional: list[str]
    edns: int | None
    size: int
    message: dns.message.Message


def _record_lines(section: Sequence[dns.rrset.RRset]) -> list[str]:
    lines = []
    for record in section:
        words = record.to_text().split(" ")
        if words[3] == "SOA":
            words[6] = "<now>"
        lines.append(" ".join(word for word in words if word != "IN"))
    return sorted(lines)


class Client:
    def __init__(self, server: DnsServer) -> None:
        self.server = server
        self.address = server.addresses[0]

    async def query(
        self, name: str, record_type: str = "A", *, tcp: bool = False, edns: int = 0, options: list[dns.edns.Option] | None = None
    ) -> Response:
        query = dns.message.make_query(name, record_type, use_edns=0 if edns else False, payload=edns, options=options)
        return await self.send(query, tcp=tcp)

    async def send(self, query: dns.message.Message, *, tcp: bool = False) -> Response:
        host, port = self.address
        exchange = dns.asyncquery.tcp if tcp else dns.asyncquery.udp
        message = await exchange(query, host, TIMEOUT_SECONDS, port, one_rr_per_rrset=True)
        assert [str(question) for question in message.question] == [str(question) for question in query.question], (
            "response has a different question"
        )
        return Response(
            rcode=dns.rcode.to_text(message.rcode()),
            flags=set(dns.flags.to_text(message.flags).split()),
            answer=_record_lines(message.answer),
            authority=_record_lines(message.authority),
            additional=_record_lines(message.additional),
            edns=int(message.payload) if message.edns >= 0 else None,
            size=len(message.wire or b""),
            message=message,
        )


def make_server(
    delegate: Delegate,
    options: DnsOptions,
    *,
    datacenter: str = "dc1",
    identities: Identities = UNRESTRICTED,
    is_catching_up: Callable[[], bool] = lambda: False,
) -> DnsServer:
    return DnsServer(
        delegate,
        options,
        random.Random(1),
        node_name="node1",
        metrics=Metrics(node="node1"),
        records=Records(identities, datacenter),
        agent=LocalAgent(is_catching_up=is_catching_up),
    )


@asynccontextmanager
async def running_server(
    catalog: FakeCatalog | None = None,
    options: DnsOptions | None = None,
    *,
    datacenter: str = "dc1",
    identities: Identities = UNRESTRICTED,
) -> AsyncIterator[Client]:
    options = options or DnsOptions(alt_domain="alt.example")
    server = make_server(catalog or reference_catalog(), options, datacenter=datacenter, identities=identities)
    await server.start(bind_all([(HOST, 0)]))
    try:
        yield Client(server)
    finally:
        await server.stop()
