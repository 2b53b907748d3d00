"""yamux sessions.

- The division of the data into packets changes neither the events nor the output.
- Invalid frames raise `ProtocolError`.
- The peer cannot open more streams than allowed, nor cause more output than input.
- Two sessions transfer all data unchanged and in order, whatever their users do.
"""

from collections import defaultdict
from typing import Final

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
    ProtocolError,
    Session,
    StreamOpened,
)
from tests.robustness.fuzz.target import Target, divide

_MAX_STREAMS: Final = 4


def _check(data: bytes) -> None:
    _check_input(data)
    _check_transfer(data)


def _check_input(data: bytes) -> None:
    stream, pieces = divide(data)
    assert _receive([stream]) == _receive(pieces)


def _receive(pieces: list[bytes]) -> tuple[list[Event], bytes, bool]:
    """Return the events, the output, and whether the session has failed. Adjacent data of one stream is joined."""
    session = Session(client=False, max_streams=_MAX_STREAMS)
    own_stream = session.open_stream()
    session.send(own_stream, bytes(INITIAL_WINDOW + 1))
    events: list[Event] = []
    failed = False
    session.data_to_send()
    for piece in pieces:
        try:
            received = session.receive_data(piece)
        except ProtocolError:
            failed = True
            break
        for event in received:
            last = events[-1] if events else None
            if isinstance(event, DataReceived) and isinstance(last, DataReceived) and event.stream_id == last.stream_id:
                events[-1] = DataReceived(event.stream_id, last.data + event.data)
            else:
                events.append(event)
        assert session.open_stream_count <= _MAX_STREAMS + 1
    # An invalid frame hides the events of the valid ones before it in the same packet.
    events = [] if failed else events
    output = session.data_to_send(control_only=True)
    assert len(output) <= sum(map(len, pieces)) + 12
    return events, output, failed


class _Side:
    """Session with the data that its user has sent and received, by stream."""

    def __init__(self, *, client: bool) -> None:
        self.session = Session(client=client, max_streams=100)
        self.sent: dict[int, bytes] = defaultdict(bytes)
        self.received: dict[int, bytes] = defaultdict(bytes)
        self.streams: list[int] = []
        self.ended: set[int] = set()
        """Streams whose own direction is closed."""
        self.reset: set[int] = set()

    def receive(self, data: bytes) -> None:
        for event in self.session.receive_data(data):
            if isinstance(event, StreamOpened):
                self.streams.append(event.stream_id)
            elif isinstance(event, DataReceived):
                self.received[event.stream_id] += event.data
                self.session.extend_window(event.stream_id, len(event.data))

    def act(self, operation: int, argument: int) -> None:
        if operation == 0 and len(self.streams) < 20:
            self.streams.append(self.session.open_stream())
        if not self.streams:
            return
        stream_id = self.streams[argument % len(self.streams)]
        if operation == 1 and stream_id not in self.ended | self.reset:
            data = bytes((argument,)) * (argument**2 * 2)
            self.session.send(stream_id, data)
            self.sent[stream_id] += data
        elif operation == 2:
            self.session.end_stream(stream_id)
            self.ended.add(stream_id)
        elif operation == 3:
            self.session.reset_stream(stream_id)
            self.reset.add(stream_id)


def _check_transfer(data: bytes) -> None:
    """Let two sessions act as `data` says, and transfer their output in between. No session may fail."""
    sides = _Side(client=True), _Side(client=False)
    for code, argument in zip(data[::2], data[1:200:2], strict=False):
        side, other = sides if code & 1 else sides[::-1]
        if code & 2:
            other.receive(side.session.data_to_send())
        else:
            side.act(code >> 2 & 3, argument)
    while any(side.session.has_output for side in sides):
        sides[1].receive(sides[0].session.data_to_send())
        sides[0].receive(sides[1].session.data_to_send())
    resets = sides[0].reset | sides[1].reset
    for side, other in (sides, sides[::-1]):
        for stream_id, sent in side.sent.items():
            received = other.received[stream_id]
            assert received == sent or (stream_id in resets and sent.startswith(received))


def _frame(kind: int, flags: int, stream_id: int, length: int, payload: bytes = b"") -> bytes:
    return bytes((0, kind)) + flags.to_bytes(2) + stream_id.to_bytes(4) + length.to_bytes(4) + payload


TARGET = Target(
    _check,
    {
        "stream": b"\x07"
        + _frame(WINDOW_UPDATE, SYN, 1, 0)
        + _frame(DATA, 0, 1, 5, b"hello")
        + _frame(DATA, FIN, 1, 2, b"!!")
        + _frame(WINDOW_UPDATE, ACK, 2, 100_000)
        + _frame(PING, SYN, 0, 9)
        + _frame(DATA, RST, 2, 0)
        + _frame(GO_AWAY, 0, 0, 0),
        "too many streams": b"\x00" + b"".join(_frame(WINDOW_UPDATE, SYN, 2 * number + 1, 0) for number in range(6)),
        "transfer": bytes((1, 0, 5, 200, 3, 0, 4, 50, 2, 0, 9, 0, 3, 0, 8, 0)),
    },
)
