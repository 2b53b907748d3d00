"""Serf's snapshot: known members and clocks, stored as lines that are restored after a restart.

The lines are `alive: NAME ADDRESS:PORT`, `not-alive: NAME`, `clock: N`, `event-clock: N`, `query-clock: N` and `leave`. The
last line about a subject is the valid one. Names may contain spaces, so the address is the text after the last space.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from discovery.base.identifiers import get_host, split_host_port

from .events import Event, MemberFailed, MemberJoined, MemberLeft, MemberMoved, MemberReaped
from .members import Address

_CLOCKS: Final = ("clock", "event-clock", "query-clock")
_NODE_BYTES: Final = 128
_MIN_COMPACTION_BYTES: Final = 128 << 10


class Snapshot:
    """Members and clocks that result from the snapshot file's lines so far.

    `clocks` has the last observed Lamport times.
    """

    def __init__(self, *, keep_on_leave: bool = False) -> None:
        self.nodes: dict[str, Address] = {}
        self.names_at_leave: list[str] = []
        """Members that were alive when this node last left, and that `nodes` therefore no longer has."""
        self.clocks: dict[str, int] = dict.fromkeys(_CLOCKS, 0)
        self._keep_on_leave = keep_on_leave

    @property
    def compaction_threshold_bytes(self) -> int:
        """File size from which the file should be replaced by `lines()`."""
        return max(_MIN_COMPACTION_BYTES, 2 * _NODE_BYTES * len(self.nodes))

    def read(self, lines: Iterable[str]) -> None:
        """Apply lines. Ignore invalid ones, such as a line that a crash has truncated."""
        for line in lines:
            kind, _, rest = line.rstrip("\n").partition(": ")
            if kind == "alive":
                self._read_alive(rest)
            elif kind == "not-alive":
                self.nodes.pop(rest, None)
            elif kind in _CLOCKS and rest.isdigit():
                self.clocks[kind] = int(rest)
            elif kind == "leave" and not self._keep_on_leave:
                self.names_at_leave = list(self.nodes)
                self.nodes.clear()
                self.clocks = dict.fromkeys(_CLOCKS, 0)

    def _read_alive(self, rest: str) -> None:
        name, _, location = rest.rpartition(" ")
        if name and get_host(location):
            with suppress(ValueError):
                self.nodes[name] = split_host_port(location)

    def record(self, event: Event) -> list[str]:
        """Apply an event and return the new lines for the file."""
        if isinstance(event, MemberJoined | MemberMoved):
            member = event.member
            self.nodes[member.name] = (member.address, member.port)
            return [_format_alive(member.name, self.nodes[member.name])]
        if isinstance(event, MemberLeft | MemberFailed | MemberReaped) and event.member.name in self.nodes:
            del self.nodes[event.member.name]
            return [f"not-alive: {event.member.name}\n"]
        return []

    def record_clocks(self, times: tuple[int, int, int]) -> list[str]:
        """Update the clocks of members, events and queries. Return lines for those that changed."""
        changed = [(kind, time) for kind, time in zip(_CLOCKS, times, strict=True) if time != self.clocks[kind]]
        self.clocks.update(changed)
        return [f"{kind}: {time}\n" for kind, time in changed]

    def lines(self) -> Iterator[str]:
        """Return the lines of a compacted file."""
        for name, address in self.nodes.items():
            yield _format_alive(name, address)
        for kind, time in self.clocks.items():
            yield f"{kind}: {time}\n"


LEAVE: Final = "leave\n"


def _format_alive(name: str, address: Address) -> str:
    host, port = address
    return f"alive: {name} [{host}]:{port}\n" if ":" in host else f"alive: {name} {host}:{port}\n"
