"""Properties of all requests, checked with generated ones: packet boundaries, escaping and JSON bodies."""

import asyncio
import json
from collections.abc import Mapping
from contextlib import suppress
from itertools import pairwise
from typing import Any, Final
from urllib.parse import quote, urlencode

import msgspec
import pytest
import uvloop
from hypothesis import given
from hypothesis import strategies as st

from discovery.features.mesh.entries.kinds import KINDS
from discovery.features.mesh.schema import Intention
from discovery.http.options import HttpOptions
from discovery.http.request.json_body import DecodeError, Decoder
from discovery.http.request.query_string import Params
from discovery.http.response.reply import to_json
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import DirEntry, PreparedQuery
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import WatchedReply
from discovery.model.rpc.requests import CoordinateUpdateRequest, IndexedDirEntries, KVSRequest, RegisterRequest
from tests.framework.plugins.tiers import split_examples
from tests.unit.http.conftest import ApiHarness, Response, encode_request
from tests.unit.http.fakes import META, FakeDelegate, FakeWatch

# --- Packet boundaries ---------------------------------------------------------------------------------------------


class KeyValueStore(FakeDelegate):
    """KV store whose index counts the writes.

    Each write fires the watch over the previous replies, and takes `write_iterations` iterations of the event loop.
    """

    def __init__(self, write_iterations: int) -> None:
        super().__init__()
        self.write_iterations = write_iterations
        self.pairs: dict[str, bytes] = {}
        self.writes = 0

    async def call(self, method: str, request: Any) -> Any:
        if method == methods.KVS_GET:
            return self._read(request.key)
        assert isinstance(request, KVSRequest)
        for _ in range(self.write_iterations):
            await asyncio.sleep(0)
        if request.op == "set":
            self.pairs[request.dir_ent.key] = request.dir_ent.value or b""
        else:
            self.pairs.pop(request.dir_ent.key, None)
        self.writes += 1
        self.watch.fired = True
        self.watch = FakeWatch()
        return True

    def _read(self, key: str) -> IndexedDirEntries:
        value = self.pairs.get(key)
        entries = None if value is None else [DirEntry(key=key, value=value)]
        return IndexedDirEntries(entries=entries, **META | {"index": 1 + self.writes})

    async def call_watched(self, method: str, request: Any) -> WatchedReply:
        watch = self.watch
        return WatchedReply(await self.call(method, request), watch)


class Exchange(msgspec.Struct, frozen=True):
    """Encoded request, and the status, body and index of the expected response."""

    data: bytes
    status: int
    body: bytes
    index: str | None = None


KEYS: Final = st.sampled_from(["a", "ü b"])
VALUES: Final = st.binary(max_size=40)
OPERATIONS: Final = st.lists(
    st.tuples(st.just("GET"), KEYS, st.sampled_from(["raw", "raw&consistent"]), st.just(b""))
    | st.tuples(st.just("PUT"), KEYS, st.sampled_from(["", "flags=1", "chunked"]), VALUES)
    | st.tuples(st.just("DELETE"), KEYS, st.just(""), st.just(b"")),
    max_size=12,
)


def encode_chunked_put(target: str, body: bytes) -> bytes:
    head = f"PUT {target} HTTP/1.1\r\nHost: test\r\nTransfer-Encoding: chunked\r\n\r\n".encode()
    return head + (b"%x\r\n%s\r\n" % (len(body), body) if body else b"") + b"0\r\n\r\n"


def expected_exchanges(operations: list[tuple[str, str, str, bytes]]) -> list[Exchange]:
    """Encode the requests, and compute the expected responses with a simple model of the store."""
    pairs: dict[str, bytes] = {}
    writes = 0
    exchanges = []
    for method, key, variant, body in operations:
        target = f"/v1/kv/{quote(key)}"
        if method == "GET":
            value = pairs.get(key)
            data = encode_request("GET", f"{target}?{variant}")
            exchanges.append(Exchange(data, 404 if value is None else 200, value or b"", str(1 + writes)))
            continue
        writes += 1
        if method == "DELETE":
            pairs.pop(key, None)
            exchanges.append(Exchange(encode_request("DELETE", target), 200, b"true"))
            continue
        pairs[key] = body
        if variant == "chunked":
            data = encode_chunked_put(target, body)
        else:
            data = encode_request("PUT", f"{target}?{variant}" if variant else target, body)
        exchanges.append(Exchange(data, 200, b"true"))
    return exchanges


def split_into_packets(exchanges: list[Exchange], cuts: list[float]) -> list[bytes]:
    """Split the data of all requests at `cuts` (0 to 1). Without cuts, return each request as one packet."""
    if not cuts:
        return [exchange.data for exchange in exchanges]
    data = b"".join(exchange.data for exchange in exchanges)
    offsets = sorted({0, len(data), *(int(cut * len(data)) for cut in cuts)})
    return [data[start:end] for start, end in pairwise(offsets)]


@split_examples(short=100, long=300)
@given(OPERATIONS, st.just([]) | st.lists(st.floats(0, 1), max_size=6), st.booleans(), st.integers(0, 10))
def test_responses_do_not_depend_on_packet_boundaries(
    operations: list[tuple[str, str, str, bytes]], cuts: list[float], wait: bool, write_iterations: int
) -> None:
    exchanges = expected_exchanges(operations)

    async def run() -> list[Response]:
        api = ApiHarness(HttpOptions(), KeyValueStore(write_iterations))
        await api.start()
        client = await api.connect()
        responses = []
        async with asyncio.timeout(20):
            for packet in split_into_packets(exchanges, cuts):
                client.send(packet)
                if wait and not cuts:
                    responses.append(await client.receive())
                else:
                    await asyncio.sleep(0)
            responses += [await client.receive() for _ in exchanges[len(responses) :]]
        await api.stop()
        return responses

    responses = uvloop.run(run())
    assert [(response.status, response.body, response.headers.get("X-Consul-Index")) for response in responses] == [
        (exchange.status, exchange.body, exchange.index) for exchange in exchanges
    ]


# --- Escaping ------------------------------------------------------------------------------------------------------

CHARACTERS: Final = st.characters(exclude_categories=["Cs"])
SEGMENT: Final = st.text(CHARACTERS, min_size=1, max_size=12).filter(
    lambda text: text.isprintable() and text not in (".", "..") and "/" not in text
)


@given(st.lists(SEGMENT, min_size=1, max_size=4).map("/".join), st.booleans())
def test_any_key_is_decoded_correctly(key: str, quote_slashes: bool) -> None:
    async def put_and_return_key() -> Any:
        api = ApiHarness(HttpOptions())
        await api.start()
        response = await api.put(f"/v1/kv/{quote(key, safe='' if quote_slashes else '/')}", b"x")
        assert response.status == 200
        await api.stop()
        return api.delegate.last_request.dir_ent.key

    assert uvloop.run(put_and_return_key()) == key


PARAMETER = st.tuples(st.just("tag") | st.text(CHARACTERS).map("x{}".format), st.text(CHARACTERS))
"""Name and value of a parameter that is not a flag. Only `tag` may be repeated with another value."""


@given(st.lists(PARAMETER, unique_by=lambda pair: pair if pair[0] == "tag" else pair[0]))
def test_query_string_is_decoded_correctly(pairs: list[tuple[str, str]]) -> None:
    params = Params(urlencode(pairs))
    for name, value in pairs:
        assert name in params
        assert value in params.get_all(name)
    assert sum(len(params.get_all(name)) for name in {name for name, _ in pairs}) == len(pairs)


# --- Bodies --------------------------------------------------------------------------------------------------------

NAMES: Final = [
    "Name",
    "name",
    "Kind",
    "Tags",
    "Meta",
    "Checks",
    "Check",
    "Interval",
    "Port",
    "Config",
    "Proxy",
    "Service",
    "Node",
]
TEXTS: Final = st.sampled_from([*NAMES, "", "10s", "-1", "é", "\ud800", "AA=="]) | st.text(max_size=5)
NUMBERS: Final = st.sampled_from(["0", "-1", "1.5", "1e999", "9" * 30, str(2**63), str(2**64 - 1), "-1e-999"])
DOCUMENTS: Final = st.recursive(
    st.sampled_from(["null", "true", "false"]) | NUMBERS | TEXTS.map(json.dumps),
    lambda inner: (
        st.lists(inner, max_size=3).map(lambda items: f"[{','.join(items)}]")
        | st.lists(st.tuples(TEXTS, inner), max_size=4).map(
            lambda items: "{" + ",".join(f"{json.dumps(name)}:{value}" for name, value in items) + "}"
        )
    ),
    max_leaves=12,
)
RECORD_TYPES: Final[tuple[type[Any], ...]] = (
    ServiceSpec, CheckSpec, RegisterRequest, PreparedQuery, Intention, CoordinateUpdateRequest, *KINDS.values(),
)  # fmt: skip
DECODERS: Final = [Decoder(record_type) for record_type in RECORD_TYPES]


@pytest.mark.parametrize("decoder", DECODERS)
@split_examples(short=30, long=100)
@given(st.lists(st.tuples(st.sampled_from(NAMES), DOCUMENTS), max_size=4))
def test_decoded_bodies_can_be_encoded_again(decoder: Decoder[Any], fields: list[tuple[str, str]]) -> None:
    body = "{" + ",".join(f'"{name}":{value}' for name, value in fields) + "}"
    with suppress(DecodeError):
        value = decoder.decode(body.encode())
        json.loads(to_json(value), parse_constant=pytest.fail)
        msgspec.msgpack.encode(value, enc_hook=lambda other: dict(other) if isinstance(other, Mapping) else int(other))


@given(st.binary(max_size=60))
def test_arbitrary_bytes_are_decoded_or_refused(body: bytes) -> None:
    with suppress(DecodeError):
        DECODERS[0].decode(body)
