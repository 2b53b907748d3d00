"""The services that a stream uses. Each counts as one lookup, which is open for as long as the client has that service."""

from collections.abc import Callable, Mapping

from discovery.base.identifiers import fold
from discovery.model.lookups import LookupCounter, Use


def describe_upstream(own_datacenter: str, service: str, datacenter: str, peer: str, *, tag: str = "", source: str = "") -> Use:
    """Return the use of an upstream, or of a target of its chain. `source` is the service of the proxy."""
    other = "" if peer or datacenter == own_datacenter else datacenter
    return Use(fold(service), "upstream", tag, fold(source), other, peer)


class OpenUses:
    """Open uses of the stream of the client with the IP address `address`."""

    def __init__(self, counter: LookupCounter, address: str) -> None:
        self._counter = counter
        self._address = address
        self._accessor = ""
        self._open: dict[Use, Callable[[], None]] = {}
        self._delayed: list[Use] = []
        """Uses that wait for their first read, which tells the counter whether the name has instances."""

    def update(self, uses: Mapping[Use, bool], accessor: str, *, is_loading: bool, is_complete: bool) -> None:
        """Open the new `uses`, each of which maps to whether it has instances. End the others if the list `is_complete`."""
        has_new_token = accessor != self._accessor
        self._accessor = accessor
        for use in [use for use in self._open if has_new_token or (is_complete and use not in uses)]:
            self._open.pop(use)()
        self._delayed = []
        for use, found in uses.items():
            if use in self._open:
                continue
            if is_loading and not found:
                self._delayed.append(use)
            else:
                self._open[use] = self._counter.hold(use, self._address, accessor, found)

    def close(self) -> None:
        self.update(dict.fromkeys(self._delayed, False), self._accessor, is_loading=False, is_complete=False)
        self.update({}, self._accessor, is_loading=False, is_complete=True)
