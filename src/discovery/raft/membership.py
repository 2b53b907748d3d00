"""Configurations in the log.

A configuration takes effect when its entry is appended, committed or not, and is withdrawn if the entry is removed
(dissertation, 4.1). While the newest configuration is not committed, no other change may start.
"""

from collections.abc import Sequence

from discovery.base.identifiers import ServerId

from .errors import InvariantViolated
from .messages import Configuration, Entry, EntryKind, decode_configuration


class Membership:
    """Configurations among the entries of a log, oldest first."""

    def __init__(self, index: int, configuration: Configuration) -> None:
        """Start with the configuration stored at `index`, or 0 and an empty configuration for an empty log."""
        self._history = [(index, configuration)]
        self.voters: frozenset[ServerId] = configuration.voters()
        """Voters of the newest configuration."""

    @property
    def configuration(self) -> Configuration:
        return self._history[-1][1]

    @property
    def index(self) -> int:
        """Index of the newest configuration in the log."""
        return self._history[-1][0]

    @property
    def previous_voters(self) -> frozenset[ServerId]:
        """Voters of the configuration before the newest one. Empty if it is not stored any more."""
        return self._history[-2][1].voters() if len(self._history) > 1 else frozenset()

    def known_voters(self) -> frozenset[ServerId]:
        """Return the voters of all stored configurations."""
        return frozenset().union(*(configuration.voters() for _, configuration in self._history))

    def configuration_at(self, index: int) -> tuple[int, Configuration]:
        """Return the configuration in effect at `index`, and the index of its entry.

        Raises `InvariantViolated` if it was discarded.
        """
        for found in reversed(self._history):
            if found[0] <= index:
                return found
        raise InvariantViolated(f"the configuration at {index} was discarded, the oldest one is at {self._history[0][0]}")

    def append(self, entries: Sequence[Entry]) -> None:
        """Record the configurations among newly appended `entries`.

        The entries overwrite the log from their first index on, so configurations at or after that index are dropped first.
        """
        first = entries[0].index
        changed = False
        while self._history[-1][0] >= first:
            self._history.pop()
            changed = True
        for entry in entries:
            if entry.kind is EntryKind.CONFIGURATION:
                self._history.append((entry.index, decode_configuration(entry.data)))
                changed = True
        if changed:
            self.voters = self.configuration.voters()

    def discard_before(self, index: int) -> None:
        """Discard the configurations that are older than the one in effect at `index`."""
        while len(self._history) > 1 and self._history[1][0] <= index:
            self._history.pop(0)
