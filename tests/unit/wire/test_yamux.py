"""Tests of yamux sessions: with given frames, with each other, and with random bytes."""

import random
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.wire import yamux
from discovery.wire.yamux import (
    ACK,
    DATA,
    FIN,
    GO_AWAY,
    INITIAL_WINDOW,
    PING,
    RST,
    SYN,
    WINDOW_UPDATE,
    DataReceived,
    Event,
    GoAwayReceived,
    PingAcknowledged,
    ProtocolError,
    Session,
    StreamEnded,
    StreamOpened,
    StreamReset,
)

MEBIBYTE = 1 << 20


def frame(kind: int, flags: int, stream_id: int, length: int, payload: bytes = b"") -> bytes:
    return struct.pack(">BBHII", 0, kind, flags, stream_id, length) + payload


def data_frame(stream_id: int, payload: bytes, flags: int = 0) -> bytes:
    return frame(DATA, flags, stream_id, len(payload), payload)


def read_output(session: Session) -> bytes:
    outputs = []
    while output := session.data_to_send():
        outputs.append(output)
    return b"".join(outputs)


def create_server_with_stream() -> Session:
    session = Session(client=False)
    assert session.receive_data(frame(WINDOW_UPDATE, SYN, 1, 0)) == [StreamOpened(1)]
    assert read_output(session) == bytes.fromhex("000100020000000100000000")
    return session


def create_client_with_stream() -> Session:
    session = Session(client=True)
    assert session.open_stream() == 1
    assert read_output(session) == bytes.fromhex("000100010000000100000000")
    assert session.receive_data(frame(WINDOW_UPDATE, ACK, 1, 0)) == []
    return session


class SessionPair:
    """Client and server session. `exchange` transfers the output of each to the other."""

    def __init__(self, max_streams: int = 1000) -> None:
        self.client = Session(client=True)
        self.server = Session(client=False, max_streams=max_streams)

    def exchange(self) -> tuple[list[Event], list[Event]]:
        """Transfer all output once. Return the events of the client and those of the server."""
        to_server, to_client = read_output(self.client), read_output(self.server)
        return self.client.receive_data(to_client), self.server.receive_data(to_server)


def test_captured_frames_are_decoded_and_encoded() -> None:
    session = Session(client=False)
    captured = bytes.fromhex("000100010000000100000000000000000000000100000005") + b"hello"
    assert session.receive_data(captured) == [StreamOpened(1), DataReceived(1, b"hello")]
    session.send(1, b"result")
    assert read_output(session) == bytes.fromhex("000100020000000100000000000000000000000100000006") + b"result"
    assert session.take_drained_streams() == [1]


def test_client_ids_are_odd_and_server_ids_even() -> None:
    client, server = Session(client=True), Session(client=False)
    assert [client.open_stream() for _ in range(3)] == [1, 3, 5]
    assert [server.open_stream() for _ in range(3)] == [2, 4, 6]


def test_syn_frame_may_have_data_or_larger_window() -> None:
    session = Session(client=False)
    assert session.receive_data(data_frame(1, b"x", SYN)) == [StreamOpened(1), DataReceived(1, b"x")]
    session.receive_data(frame(WINDOW_UPDATE, SYN, 3, 100))
    session.send(3, bytes(INITIAL_WINDOW + 200))
    assert sum(len(event.data) for event in parse_data_frames(read_output(session))) == INITIAL_WINDOW + 100


def parse_data_frames(output: bytes) -> list[DataReceived]:
    """Return the data frames of an output, without regard to windows."""
    events, position = [], 0
    while position < len(output):
        _, kind, _, stream_id, length = struct.unpack_from(">BBHII", output, position)
        position += 12
        if kind == DATA:
            events.append(DataReceived(stream_id, output[position : position + length]))
            position += length
    return events


def test_pings_are_sent_and_acknowledged() -> None:
    session = Session(client=False)
    assert session.receive_data(frame(PING, SYN, 0, 77)) == []
    assert read_output(session) == frame(PING, ACK, 0, 77)
    value = session.ping()
    assert read_output(session) == frame(PING, SYN, 0, value)
    assert session.receive_data(frame(PING, ACK, 0, value)) == [PingAcknowledged(value)]


def test_no_stream_can_be_opened_after_go_away() -> None:
    session = create_client_with_stream()
    assert session.receive_data(frame(GO_AWAY, 0, 0, 0)) == [GoAwayReceived(0)]
    assert not session.can_open_stream
    with pytest.raises(AssertionError):
        session.open_stream()
    assert session.receive_data(data_frame(1, b"still")) == [DataReceived(1, b"still")]


def test_stream_is_closed_after_local_and_then_remote_end() -> None:
    session = create_client_with_stream()
    session.end_stream(1)
    assert read_output(session) == frame(WINDOW_UPDATE, FIN, 1, 0)
    assert session.receive_data(data_frame(1, b"late")) == [DataReceived(1, b"late")]
    assert session.receive_data(frame(WINDOW_UPDATE, FIN, 1, 0)) == [StreamEnded(1)]
    assert session.open_stream_count == 0


def test_stream_is_closed_after_remote_and_then_local_end() -> None:
    session = create_server_with_stream()
    assert session.receive_data(frame(WINDOW_UPDATE, FIN, 1, 0)) == [StreamEnded(1)]
    session.send(1, b"result")
    session.end_stream(1)
    assert read_output(session) == data_frame(1, b"result") + frame(WINDOW_UPDATE, FIN, 1, 0)
    assert session.open_stream_count == 0


@pytest.mark.parametrize("flags", [FIN, FIN | SYN])
def test_fin_on_data_frame_applies_after_its_data(flags: int) -> None:
    session = create_server_with_stream()
    stream_id = 3 if flags & SYN else 1
    events = session.receive_data(data_frame(stream_id, b"last", flags))
    assert events[-2:] == [DataReceived(stream_id, b"last"), StreamEnded(stream_id)]


def test_fin_is_sent_after_queued_data() -> None:
    session = create_server_with_stream()
    session.send(1, bytes(INITIAL_WINDOW + 1))
    session.end_stream(1)
    output = read_output(session)
    assert not output.endswith(frame(WINDOW_UPDATE, FIN, 1, 0))
    session.receive_data(frame(WINDOW_UPDATE, 0, 1, 1))
    assert read_output(session) == data_frame(1, b"\x00") + frame(WINDOW_UPDATE, FIN, 1, 0)


def test_remote_reset_discards_queued_data() -> None:
    session = create_server_with_stream()
    session.send(1, b"partial reply")
    assert session.receive_data(frame(WINDOW_UPDATE, RST, 1, 0)) == [StreamReset(1)]
    assert session.open_stream_count == 0
    session.send(1, b"more")
    session.end_stream(1)
    session.extend_window(1, 10)
    assert read_output(session) == b""


def test_reset_on_data_frame_discards_its_data() -> None:
    session = create_server_with_stream()
    assert session.receive_data(data_frame(1, b"xyz", RST) + frame(PING, SYN, 0, 1)) == [StreamReset(1)]
    assert read_output(session) == frame(PING, ACK, 0, 1)


def test_frames_after_local_reset_are_ignored() -> None:
    session = create_client_with_stream()
    assert session.receive_data(frame(DATA, 0, 1, 6) + b"abc") == [DataReceived(1, b"abc")]
    session.reset_stream(1)
    assert read_output(session) == frame(WINDOW_UPDATE, RST, 1, 0)
    late = b"def" + data_frame(1, b"late") + frame(WINDOW_UPDATE, FIN, 1, 0)
    assert session.receive_data(late) == []


def test_data_of_unknown_stream_is_discarded() -> None:
    session = create_server_with_stream()
    assert session.receive_data(frame(DATA, 0, 99, 3 * MEBIBYTE)) == []
    for _ in range(3):
        assert session.receive_data(bytes(MEBIBYTE)) == []
    assert session.receive_data(data_frame(1, b"x")) == [DataReceived(1, b"x")]


def test_streams_over_limit_are_reset() -> None:
    session = Session(client=False, max_streams=2)
    session.receive_data(b"".join(frame(WINDOW_UPDATE, SYN, stream_id, 0) for stream_id in (1, 3, 5)))
    assert read_output(session)[-12:] == frame(WINDOW_UPDATE, RST, 5, 0)
    session.receive_data(frame(WINDOW_UPDATE, RST, 1, 0))
    assert session.receive_data(frame(WINDOW_UPDATE, SYN, 7, 0)) == [StreamOpened(7)]


def test_stale_stream_is_reset_at_second_check() -> None:
    session = create_client_with_stream()
    session.end_stream(1)
    read_output(session)
    session.reset_stale_streams()
    assert read_output(session) == b""
    session.reset_stale_streams()
    assert read_output(session) == frame(WINDOW_UPDATE, RST, 1, 0)
    assert session.open_stream_count == 0


def test_stream_without_window_is_reset_at_second_check() -> None:
    """A peer that requests long replies without reading them would otherwise fill the memory."""
    session = Session(client=False)
    session.receive_data(frame(WINDOW_UPDATE, SYN, 1, 0) + frame(WINDOW_UPDATE, SYN, 3, 0))
    for stream_id in (1, 3):
        session.send(stream_id, bytes(MEBIBYTE))
    while session.data_to_send():
        pass
    assert session.unsent_bytes == 2 * (MEBIBYTE - INITIAL_WINDOW)
    assert session.reset_stale_streams() == []
    session.receive_data(frame(WINDOW_UPDATE, 0, 3, 1))
    assert session.reset_stale_streams() == [1]
    assert session.unsent_bytes == MEBIBYTE - INITIAL_WINDOW


def test_large_transfer_respects_window() -> None:
    pair = SessionPair()
    stream_id = pair.client.open_stream()
    pair.exchange()
    response = random.Random(5).randbytes(5 * MEBIBYTE)
    pair.server.send(stream_id, response)
    received = bytearray()
    for _ in range(100):
        events, _ = pair.exchange()
        batch = b"".join(event.data for event in events if isinstance(event, DataReceived))
        assert len(batch) <= INITIAL_WINDOW
        received += batch
        pair.client.extend_window(stream_id, len(batch))
    assert received == response
    assert pair.server.take_drained_streams() == [stream_id]


def test_window_update_is_sent_after_half_the_window() -> None:
    session = create_server_with_stream()
    half = INITIAL_WINDOW // 2
    session.receive_data(data_frame(1, bytes(half)))
    session.extend_window(1, half - 1)
    assert read_output(session) == b""
    session.extend_window(1, 1)
    assert read_output(session) == frame(WINDOW_UPDATE, 0, 1, half)


def test_data_beyond_window_ends_session() -> None:
    session = create_server_with_stream()
    session.receive_data(data_frame(1, bytes(INITIAL_WINDOW)))
    with pytest.raises(ProtocolError, match="exceed its window of 0"):
        session.receive_data(data_frame(1, b"x"))
    assert read_output(session) == frame(GO_AWAY, 0, 0, yamux.PROTOCOL_ERROR)


def test_streams_send_in_turn() -> None:
    pair = SessionPair()
    streams = [pair.client.open_stream() for _ in range(300)]
    for stream_id in streams:
        pair.client.send(stream_id, b"request %d" % stream_id)
    _, events = pair.exchange()
    received = {event.stream_id: event.data for event in events if isinstance(event, DataReceived)}
    assert received == {stream_id: b"request %d" % stream_id for stream_id in streams}
    for stream_id in streams:
        pair.server.send(stream_id, bytes(100_000))
    order = [event.stream_id for event in parse_data_frames(pair.server.data_to_send())]
    assert len(set(order)) == len(order) > 10
    assert pair.server.open_stream_count == 300


def test_control_frames_are_sent_without_queued_data() -> None:
    session = create_server_with_stream()
    session.send(1, b"result")
    session.receive_data(frame(PING, SYN, 0, 9))
    assert session.data_to_send(control_only=True) == frame(PING, ACK, 0, 9)
    assert session.has_output
    assert session.data_to_send() == data_frame(1, b"result")
    assert not session.has_output


FRAMES = (
    frame(WINDOW_UPDATE, SYN, 1, 0)
    + data_frame(1, b"hello")
    + frame(PING, SYN, 0, 5)
    + data_frame(3, b"world", SYN | FIN)
    + data_frame(9, b"unexpected")
    + frame(WINDOW_UPDATE, FIN, 1, 0)
    + frame(GO_AWAY, 0, 0, 0)
)
EVENTS = [
    StreamOpened(1),
    DataReceived(1, b"hello"),
    StreamOpened(3),
    DataReceived(3, b"world"),
    StreamEnded(3),
    StreamEnded(1),
    GoAwayReceived(0),
]


def merge_data(events: list[Event]) -> list[Event]:
    """Merge consecutive data events of the same stream."""
    result: list[Event] = []
    for event in events:
        last = result[-1] if result else None
        if isinstance(event, DataReceived) and isinstance(last, DataReceived) and event.stream_id == last.stream_id:
            result[-1] = DataReceived(event.stream_id, last.data + event.data)
        else:
            result.append(event)
    return result


@pytest.mark.parametrize("cut", range(len(FRAMES) + 1))
def test_frames_may_be_split_at_any_byte(cut: int) -> None:
    session = Session(client=False)
    events = session.receive_data(FRAMES[:cut]) + session.receive_data(FRAMES[cut:])
    assert merge_data(events) == EVENTS


def test_frames_may_arrive_byte_by_byte() -> None:
    session = Session(client=False)
    events = [event for byte in FRAMES for event in session.receive_data(bytes([byte]))]
    assert merge_data(events) == EVENTS


@pytest.mark.parametrize(
    "data",
    [
        b"\x01" + bytes(11),
        frame(4, 0, 1, 0),
        frame(DATA, 16, 1, 0),
        frame(DATA, 0, 0, 1),
        frame(WINDOW_UPDATE, SYN, 1, 0),
        frame(WINDOW_UPDATE, SYN, 2, 0),
        frame(DATA, 0, 1, INITIAL_WINDOW + 1),
        frame(WINDOW_UPDATE, 0, 1, 2**32 - 1),
        frame(WINDOW_UPDATE, FIN, 1, 0) * 2,
        frame(WINDOW_UPDATE, FIN, 1, 0) + data_frame(1, b"x"),
    ],
)
def test_protocol_violation_ends_session(data: bytes) -> None:
    session = create_server_with_stream()
    with pytest.raises(ProtocolError):
        session.receive_data(data)
    assert read_output(session).endswith(frame(GO_AWAY, 0, 0, yamux.PROTOCOL_ERROR))


@given(st.binary(max_size=300))
def test_random_bytes_raise_only_protocol_errors(data: bytes) -> None:
    session = Session(client=False, max_streams=3)
    try:
        session.receive_data(data)
    except ProtocolError:
        return
    assert session.open_stream_count <= 3


@pytest.mark.parametrize("seed", range(20))
def test_random_traffic_arrives_completely_and_in_order(seed: int) -> None:
    rng = random.Random(seed)
    pair = SessionPair()
    streams = [pair.client.open_stream() for _ in range(8)]
    sent, received = dict.fromkeys(streams, b""), dict.fromkeys(streams, b"")
    for _ in range(60):
        for stream_id in rng.sample(streams, 3):
            data = rng.randbytes(rng.randrange(60_000))
            sent[stream_id] += data
            pair.client.send(stream_id, data)
        exchange_and_consume(pair, received)
    for _ in range(60):
        exchange_and_consume(pair, received)
    assert received == sent, f"seed {seed}"


def exchange_and_consume(pair: SessionPair, received: dict[int, bytes]) -> None:
    _, events = pair.exchange()
    for event in events:
        if isinstance(event, DataReceived):
            received[event.stream_id] += event.data
            pair.server.extend_window(event.stream_id, len(event.data))


@pytest.mark.parametrize(("max_window", "round_trips"), [(INITIAL_WINDOW, 128), (MEBIBYTE, 34), (yamux.LARGE_WINDOW, 8)])
def test_window_doubles_with_each_round_trip_up_to_its_limit(max_window: int, round_trips: int) -> None:
    sender, receiver = Session(client=True), Session(client=False, max_window=max_window)
    stream_id = sender.open_stream()
    sender.send(stream_id, bytes(32 * MEBIBYTE))
    sizes = []
    while sender.unsent_bytes:
        events = receiver.receive_data(read_output(sender))
        sizes.append(sum(len(event.data) for event in events if isinstance(event, DataReceived)))
        receiver.extend_window(stream_id, sizes[-1])
        sender.receive_data(read_output(receiver))
    assert (len(sizes), max(sizes)) == (round_trips, max_window)
