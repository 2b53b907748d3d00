"""Identifiers: types for those that are easy to confuse, and the comparison of names."""

from collections.abc import ItemsView, Iterable, Iterator, MutableMapping, Sequence, ValuesView
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final, NewType, overload

from .errors import DiscoveryError
from .limits import MAX_PORT

ServerId = NewType("ServerId", str)
"""Node id of a server, under which Raft knows it."""
Address = NewType("Address", str)
"""`host:port` of a server; an IPv6 host is in brackets."""
RaftIndex = NewType("RaftIndex", int)
"""Position of an entry in the Raft log. One entry contains many commands."""


def fold(name: str) -> str:
    """Return `name` in lower case, including letters beyond ASCII. This is called *folding*.

    Names and IDs of nodes, services and checks are compared in this form. The keys of the replicated state use it, so this
    function must never change.
    """
    folded = name.lower()
    return name if folded == name else folded


class FoldedDict[V](MutableMapping[str, V]):
    """Dictionary with case-insensitive keys (see `fold`). Iteration returns each key as it was spelled when last set."""

    __slots__ = ("_spellings", "_values")

    def __init__(self, items: Iterable[tuple[str, V]] = ()) -> None:
        self._values: dict[str, V] = {}
        self._spellings: dict[str, str] = {}
        self.update(items)

    def spelling(self, key: str) -> str:
        """Return the stored spelling of `key`, or `key` if it is missing."""
        return self._spellings.get(fold(key), key)

    def __getitem__(self, key: str) -> V:
        return self._values[key if key in self._values else self.spelling(key)]

    def __contains__(self, key: object) -> bool:
        return key in self._values or (isinstance(key, str) and fold(key) in self._spellings)

    # The inherited method raises and catches an exception for each missing key, which is several times slower.
    @overload
    def get(self, key: str, /) -> V | None: ...
    @overload
    def get[T](self, key: str, default: V | T, /) -> V | T: ...
    def get(self, key: str, default: object = None, /) -> object:
        return self._values.get(key if key in self._values else self.spelling(key), default)

    def __setitem__(self, key: str, value: V) -> None:
        if key not in self._values:
            self._values.pop(self.spelling(key), None)
            self._spellings[fold(key)] = key
        self._values[key] = value

    def __delitem__(self, key: str) -> None:
        del self._values[self._spellings.pop(fold(key))]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def items(self) -> ItemsView[str, V]:
        return self._values.items()

    def values(self) -> ValuesView[V]:
        return self._values.values()


def join_host_port(host: str, port: int) -> Address:
    """Return the address of `port` at `host`, with an IPv6 host in brackets."""
    return Address(f"[{host}]:{port}" if ":" in host else f"{host}:{port}")


def split_host_port(address: str, default_port: int | None = None) -> tuple[str, int]:
    """Split `host:port` or `[host]:port`. With `default_port`, the port is optional. Raises `ValueError`.

    An IPv6 address needs brackets only before an optional port. `urlsplit` would reject `[10.0.0.1]:80`, which Go accepts.
    """
    host, colon, port = address.rpartition(":")
    if default_port is not None and (not colon or "]" in port or (":" in host and not host.endswith("]"))):
        return address.strip("[]"), default_port
    if not (colon and port.isdecimal() and int(port) <= MAX_PORT):
        raise ValueError(f"{address!r} is not a valid address, expected host:port with a port up to {MAX_PORT}")
    return host.strip("[]"), int(port)


def get_host(address: str) -> str:
    """Return the host of a server's address, whatever follows it. It is empty for an empty address."""
    return address.rpartition(":")[0].strip("[]")


def parse_ip(text: str | bytes) -> IPv4Address | IPv6Address:
    """Return an IP address without its zone. `::ffff:a.b.c.d` is an IPv4 address. Raises `ValueError`."""
    address = ip_address(text)
    return address if isinstance(address, IPv4Address) else address.ipv4_mapped or IPv6Address(address.packed)


def join_child_address(server: Address, process: int, receiver: str = "") -> Address:
    """Return the address of a server's child process: `host:port/2` for process 2.

    With `receiver`, return the address of that Raft node in the process: `host:port/2/receiver`.
    """
    return Address(f"{server}/{process}/{receiver}" if receiver else f"{server}/{process}")


def split_child_address(address: str) -> tuple[str, int | None, str]:
    """Split `host:port/2/receiver` into server address, process number and receiver.

    For a plain `host:port`, the process is None.
    """
    server, _, rest = address.partition("/")
    process, _, receiver = rest.partition("/")
    return server, int(process) if process.isdecimal() else None, receiver


def is_ipv6_wildcard(host: str) -> bool:
    """Return whether `host` is `::` in any spelling. It stands for all addresses of IPv6 and IPv4."""
    return ":" in host and not host.strip(":0")


def expand_wildcard(hosts: Sequence[str]) -> Sequence[str]:
    """Return the hosts to bind for one port, with one socket each.

    If `hosts` contains `::`, the result is `0.0.0.0` and `::`. With a separate IPv4 socket, IPv4 clients keep their usual address
    in limits, allow lists and logs. All other hosts are dropped, because these two sockets cover them and would prevent binding
    them.
    """
    return ("0.0.0.0", "::") if any(map(is_ipv6_wildcard, hosts)) else hosts


def remove_mapped_prefix(host: str) -> str:
    """Convert `::ffff:a.b.c.d` to `a.b.c.d`. A socket for both IPv4 and IPv6 reports an IPv4 peer in the first form."""
    return host.removeprefix("::ffff:") if "." in host else host


def normalize_host(host: str) -> str:
    """Return an IPv6 address in the spelling that gossip reports, and any other host unchanged."""
    try:
        return str(parse_ip(host.strip("[]"))) if ":" in host else host
    except ValueError:
        return host


def compute_event_index(event_id: str) -> int:
    """Return the index that Consul derives from an event ID: the XOR of its two halves, or 1 if that is 0.

    Raises `DiscoveryError`.
    """
    digits = event_id.replace("-", "")
    try:
        return (int(digits[:16], 16) ^ int(digits[16:32], 16)) or 1
    except ValueError:
        raise DiscoveryError(f"event ID {event_id} is not a UUID") from None


_LAST_CODE_POINT: Final = chr(0x10FFFF)


def prefix_end(prefix: str) -> str | None:
    """Return the smallest text that is greater than all texts with this prefix, or None if there is none. For `ab` it is `ac`."""
    stem = prefix.rstrip(_LAST_CODE_POINT)
    return stem[:-1] + chr(ord(stem[-1]) + 1) if stem else None
