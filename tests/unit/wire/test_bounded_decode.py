"""Tests of the limits for requests of untrusted peers, and of their decoding in steps."""

import tracemalloc
from collections.abc import Generator

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.model.records import DirEntry, HealthCheck, NodeService
from discovery.model.rpc.requests import BootstrapRequest, ConfigEntryRequest, KVSRequest, RegisterManyRequest, RegisterRequest
from discovery.wire import bounded_decode, go_msgpack
from discovery.wire.bounded_decode import BULK_REQUEST, REQUEST
from tests.framework.plugins.tiers import split_examples
from tests.framework.schema import METHODS


def run[T](steps: Generator[None, None, T]) -> tuple[T, int]:
    """Return the result, and the number of steps after which other tasks could run."""
    count = 0
    while True:
        try:
            next(steps)
            count += 1
        except StopIteration as end:
            result: T = end.value
            return result, count


def registration(number: int, checks: int = 1) -> RegisterRequest:
    return RegisterRequest(
        datacenter="dc1",
        node=f"n{number}",
        address="10.0.0.1",
        service=NodeService(id=f"s{number}", service="web", tags=["a", "b"], meta={"version": "1"}),
        checks=[HealthCheck(check_id=f"c{check}", name="alive", output="all good") for check in range(checks)],
    )


def encode_list(field: str, element: bytes, count: int) -> bytes:
    """Return a request with a list of `count` equal elements."""
    return b"\x82" + go_msgpack.encode("Datacenter") + b"\xa3dc1" + go_msgpack.encode(field) + encode_array(element, count)


def encode_array(element: bytes, count: int) -> bytes:
    return b"\xdd" + count.to_bytes(4, "big") + element * count


def test_bulk_request_is_decoded_in_steps() -> None:
    request = RegisterManyRequest(datacenter="dc1", registrations=[registration(number) for number in range(2000)])
    decoded, steps = run(bounded_decode.decode_in_steps(go_msgpack.encode(request), RegisterManyRequest, BULK_REQUEST))
    assert decoded == request
    assert steps > 10


def test_registration_with_many_checks_is_accepted() -> None:
    request = registration(1, checks=5000)
    assert run(bounded_decode.decode_in_steps(go_msgpack.encode(request), RegisterRequest))[0] == request


def test_messages_of_go_clients_are_decoded_in_steps() -> None:
    """Consul encodes text and bytes with the old raw types, which only the slow decoder accepts for both."""
    request = RegisterManyRequest(registrations=[registration(number) for number in range(300)])
    data = msgpack.packb(msgpack.unpackb(go_msgpack.encode(request)), use_bin_type=False)
    assert run(bounded_decode.decode_in_steps(data, RegisterManyRequest, BULK_REQUEST))[0] == request


def test_large_value_is_accepted() -> None:
    value = bytes(range(256)) * 4096
    request = KVSRequest(op="set", dir_ent=DirEntry(key="k", value=value))
    assert run(bounded_decode.decode_in_steps(go_msgpack.encode(request), KVSRequest))[0] == request


@pytest.mark.parametrize(
    "element", [b"\x80", b"\x90", b"\x01", b"\xc0", b"\xa0", b"\xa1a", b"\x81\xa0\xa0", b"\xc4\x00", b"\xca1234"]
)
@pytest.mark.parametrize("field", ["Servers", "Registrations", "Checks", "Unknown"])
def test_request_of_tiny_values_is_refused_before_it_needs_memory(element: bytes, field: str) -> None:
    data = encode_list(field, element, 4_000_000 // len(element))
    tracemalloc.start()
    try:
        with pytest.raises(go_msgpack.DecodeError, match="request rejected: "):
            run(bounded_decode.decode_in_steps(data, BootstrapRequest))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 1 << 20


@pytest.mark.parametrize(
    "value",
    [
        encode_array(encode_array(b"\x01", 1000), 1000),
        encode_array(encode_array(b"\x80", 10_000), 2),
        b"\x81\xa1a" + encode_array(b"\x80", 100_000),
        b"\x81\xa1a" + encode_array(b"\x01", 100_000),
    ],
)
def test_limits_apply_to_nested_lists(value: bytes) -> None:
    data = b"\x81" + go_msgpack.encode("Entry") + value
    with pytest.raises(go_msgpack.DecodeError, match="request rejected"):
        run(bounded_decode.decode_in_steps(data, ConfigEntryRequest))


@pytest.mark.parametrize("levels", [100, 500, 986, 100_000])
@pytest.mark.parametrize("opening", [b"\x91", b"\x81\xa1a"])
def test_deeply_nested_request_is_refused(levels: int, opening: bytes) -> None:
    data = b"\x81" + go_msgpack.encode("Entry") + b"\x81\xa1a" + opening * levels + b"\xc0"
    assert not bounded_decode.is_simple(data)
    with pytest.raises(go_msgpack.DecodeError, match="nested more than 72 levels deep"):
        run(bounded_decode.decode_in_steps(data, ConfigEntryRequest))


@pytest.mark.parametrize("innermost", [b"\xc0", b"\x90"])
@pytest.mark.parametrize("opening", [b"\x91", b"\x81\xa1a"])
def test_check_in_c_accepts_no_deeper_request_than_the_scanner(opening: bytes, innermost: bytes) -> None:
    """The check depends on msgpack's own limit, which an upgrade could change."""
    accepted = [levels for levels in range(100) if bounded_decode._is_one_step(opening * levels + innermost)]
    assert accepted == list(range(73 if innermost == b"\xc0" else 72))


def test_usual_requests_are_decoded_at_once() -> None:
    for method in METHODS.values():
        assert bounded_decode.is_simple(go_msgpack.encode(method.request_type())), method
    assert bounded_decode.is_simple(go_msgpack.encode(registration(1)))


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.text() | st.binary(),
    lambda inner: st.lists(inner, max_size=70) | st.dictionaries(st.text(max_size=3), inner, max_size=20),
    max_leaves=200,
)


@split_examples(short=25, long=100)
@given(st.dictionaries(st.text(max_size=40), VALUES, max_size=5), st.booleans())
def test_every_valid_message_passes_the_scan(message: dict[str, object], new_types: bool) -> None:
    data = msgpack.packb(message, use_bin_type=new_types, unicode_errors="surrogatepass")
    scanner = bounded_decode._Scanner(data, REQUEST)
    assert run(scanner.find_long_list())[0] is None


@given(st.binary(max_size=200))
def test_invalid_data_raises_only_decode_errors(data: bytes) -> None:
    try:
        run(bounded_decode.decode_in_steps(data, RegisterRequest))
    except go_msgpack.DecodeError:
        pass
