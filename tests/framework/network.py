"""Virtual network for tests: hosts in network namespaces, connected by a bridge, with partitions between any two hosts.

While the network is in use, the calling thread is in the namespace of the bridge, so that it can reach the hosts. The network
has no connection to the outside.
"""

import contextlib
import os
import subprocess
from collections.abc import Iterator, Sequence

from tests.framework.namespaces import moved_into

_FIRST_ADDRESS = "10.77.0.1"
_PREFIX = f"discovery-{os.getpid()}"
"""Names of namespaces are global, and several test processes may create a network at the same time."""
_HUB = f"{_PREFIX}-hub"


def can_create_namespaces() -> bool:
    """Return whether this machine allows the creation of network namespaces."""
    try:
        _ip("netns", "add", f"{_PREFIX}-probe")
        _ip("netns", "del", f"{_PREFIX}-probe")
    except OSError, subprocess.CalledProcessError:
        return False
    return True


def _ip(*words: str, inside: str = "") -> None:
    command = ["ip", *(("-n", inside) if inside else ()), *words]
    subprocess.run(command, check=True, capture_output=True, timeout=30)


class Network:
    """Network of `size` hosts, which are numbered from 0. `addresses` has the address of each host."""

    def __init__(self, size: int, first_address: str = _FIRST_ADDRESS) -> None:
        self._subnet, _, first = first_address.rpartition(".")
        self.addresses = [f"{self._subnet}.{int(first) + host}" for host in range(size)]
        self._partitions: list[tuple[int, int]] = []

    def prefix(self, host: int) -> list[str]:
        """Return the first words of a command that runs on a host."""
        return ["ip", "netns", "exec", _name(host)]

    def path(self, host: int) -> str:
        """Return the file of a host's namespace."""
        return f"/run/netns/{_name(host)}"

    def configure(self, host: int, arguments: str) -> None:
        """Run `ip` on a host."""
        _ip(*arguments.split(), inside=_name(host))

    def partition(self, sources: Sequence[int], targets: Sequence[int], *, both_ways: bool = True) -> None:
        """Drop all packets from `sources` to `targets` and, if `both_ways`, those in the other direction."""
        pairs = [(source, target) for source in sources for target in targets]
        if both_ways:
            pairs += [(target, source) for source, target in pairs]
        for source, target in pairs:
            _ip("route", "add", "blackhole", f"{self.addresses[target]}/32", inside=_name(source))
            self._partitions.append((source, target))

    def heal(self) -> None:
        """Remove all partitions."""
        for source, target in self._partitions:
            _ip("route", "del", "blackhole", f"{self.addresses[target]}/32", inside=_name(source))
        self._partitions.clear()

    def build(self) -> None:
        _ip("netns", "add", _HUB)
        _ip("link", "add", "bridge0", "type", "bridge", inside=_HUB)
        _ip("addr", "add", f"{self._subnet}.254/24", "dev", "bridge0", inside=_HUB)
        _ip("link", "set", "bridge0", "up", inside=_HUB)
        _ip("link", "set", "lo", "up", inside=_HUB)
        for host, address in enumerate(self.addresses):
            self._add_host(_name(host), f"port{host}", address)

    def _add_host(self, name: str, port: str, address: str) -> None:
        _ip("netns", "add", name)
        _ip("link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", name, inside=_HUB)
        _ip("link", "set", port, "master", "bridge0", inside=_HUB)
        _ip("link", "set", port, "up", inside=_HUB)
        _ip("addr", "add", f"{address}/24", "dev", "eth0", inside=name)
        _ip("link", "set", "eth0", "up", inside=name)
        _ip("link", "set", "lo", "up", inside=name)

    def destroy(self) -> None:
        for name in (*(_name(host) for host in range(len(self.addresses))), _HUB):
            with contextlib.suppress(subprocess.CalledProcessError):
                _ip("netns", "del", name)


def _name(host: int) -> str:
    return f"{_PREFIX}-host{host}"


@contextlib.contextmanager
def network(size: int, first_address: str = _FIRST_ADDRESS) -> Iterator[Network]:
    """Create a network of `size` hosts, and move the calling thread into it."""
    created = Network(size, first_address)
    created.destroy()
    try:
        created.build()
        with moved_into(f"/run/netns/{_HUB}"):
            yield created
    finally:
        created.destroy()
