"""Replicated state of the history: the erasures, and the agents that must execute them. See `erasures.py`."""

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, Self

from discovery.base.identifiers import fold
from discovery.model.commands import Handler
from discovery.model.query_results import Topic
from discovery.state.containers.tables import Table
from discovery.state.features import CoreTables, FeatureState, Section, table_section

from .schema import Erasure, ErasureChange, KeyRecorder

ERASURES: Final[Topic] = ("history-erasures",)


class State(FeatureState):
    """Tables of erasures and recorder reports.

    Erasures never expire, because a stopped recorder may come back at any time. Older servers skip both tables, so a change only
    wakes up watchers and does not store an index in the core's `Topics`.
    """

    def __init__(self, core: CoreTables) -> None:
        super().__init__(core)
        self.erasures: Table[tuple[str, bool], Erasure] = Table(core.changes)
        self.recorders: Table[tuple[str, ...], KeyRecorder] = Table(core.changes)

    def handlers(self) -> list[Handler]:
        return [ErasureChange.handled_by(self._apply)]

    def sections(self) -> Mapping[str, Section]:
        return {
            "history_erasures": table_section(self.erasures, _identify_erasure),
            "history_recorders": table_section(self.recorders, _identify_recorder),
        }

    def take_over(self, replaced: Self, unix_seconds: float) -> Iterator[None]:
        """Carry both tables over from the replaced state, because a restore does not affect the recorders' files."""
        self.erasures.load(replaced.erasures.rows)
        self.recorders.load(replaced.recorders.rows)
        return iter(())

    def _apply(self, change: ErasureChange) -> None:
        for recorder in change.removed:
            self.recorders.remove(_identify_recorder(recorder))
        if change.added is not None:
            self.recorders.put(_identify_recorder(change.added), change.added)
        if change.erasure is not None:
            self.erasures.put(_identify_erasure(change.erasure), change.erasure)
            self.changes.topics.append(ERASURES)

    def list_erasures(self, prefixes: tuple[str, ...]) -> list[Erasure]:
        """Return the erasures that affect any key under `prefixes`."""
        return [erasure for erasure in self.erasures.rows.values() if erasure.overlaps(prefixes)]

    def list_recorders(self, node: str) -> list[KeyRecorder]:
        return [recorder for recorder in self.recorders.rows.values() if fold(recorder.node) == fold(node)]


def compute_digest(erasures: Iterable[Erasure]) -> str:
    """Return a hash that identifies a set of erasures, or an empty string for the empty set."""
    ids = " ".join(sorted(erasure.id for erasure in erasures))
    return ids and hashlib.sha256(ids.encode()).hexdigest()


def _identify_erasure(erasure: Erasure) -> tuple[str, bool]:
    return erasure.key, erasure.is_prefix


def _identify_recorder(recorder: KeyRecorder) -> tuple[str, ...]:
    return fold(recorder.node), *recorder.prefixes
