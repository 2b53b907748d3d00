"""Replicated data of the etcd API: keys with their history, leases and alarms. No I/O and no protobuf library."""

from collections.abc import Collection, Iterator, Mapping
from typing import Any, Self

from discovery.features.etcd.schema import ETCD, Etcd
from discovery.model.commands import Handler
from discovery.state.features import CoreTables, FeatureState
from discovery.state.snapshot import Releasable, Rows

from .roster import derive_id
from .snapshot import Loader, capture
from .store import EtcdStore


class State(FeatureState):
    """Holder of the etcd store. `store` is None before the first command or row, because it prevents a rollback."""

    def __init__(self, core: CoreTables) -> None:
        super().__init__(core)
        self.store: EtcdStore | None = None
        self._used_capabilities = core.used_capabilities
        self._loader: Loader | None = None

    def _use_store(self) -> EtcdStore:
        if self.store is None:
            self.store = EtcdStore()
            self._used_capabilities.add(ETCD.name)
        return self.store

    def handlers(self) -> list[Handler]:
        apply = self._use_store().apply
        changes = self.changes
        return [Etcd.handled_by(lambda command: apply(command.request, changes.index))]

    def capture(self) -> tuple[Mapping[str, Rows], list[Releasable]]:
        if self.store is None:
            return {}, []
        sections, history = capture(self.store)
        return sections, [history]

    def load(self, section: str, rows: list[Any], *, stores_versions: bool = True) -> None:
        loader = self._loader = self._loader or Loader(self._use_store())
        if section == "etcd":
            loader.load_rows(rows)
        elif stores_versions:
            loader.load_versions(rows)
        else:
            loader.check_versions(rows)

    def verify(self, section: str, rows: list[Any]) -> None:
        self.load(section, rows, stores_versions=False)
        self._use_store().leases.clear()

    def estimate_memory(self) -> Mapping[str, int]:
        return {"etcd": self.large_bytes}

    def take_over(self, replaced: Self, unix_seconds: float) -> Iterator[None]:
        # Revisions never decrease, even if the backup has no such data.
        if self.store or replaced.store:
            yield from self._use_store().take_over(replaced.store, unix_seconds)

    def recover(self, survivors: Collection[str]) -> Iterator[None]:
        if self.store:
            remaining = set(map(derive_id, survivors))
            announced = self.store.announcements.values()
            self.store.lost_members = {(each.member_id, each.joined_as) for each in announced if each.joined_as not in remaining}
            yield from self.store.raise_revision(0)

    def release(self) -> Iterator[None]:
        if self.store:
            yield from self.store.keyspace.release()

    @property
    def large_bytes(self) -> int:
        return self.store.size if self.store else 0
