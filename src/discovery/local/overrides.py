"""Overrides of this agent's instances (`model/overrides.py`).

They have their own files, because a service from a configuration file has none, and so that a release without overrides runs the
plain definitions. An automatic sidecar has its parent's override, because mesh traffic follows the sidecar's weight and tags.
"""

from collections.abc import Container

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import FoldedDict, fold
from discovery.model.overrides import NO_OVERRIDE, ServiceOverride, apply_override, combine
from discovery.validation.services import require_valid_override

from .entries import ServiceEntry
from .persist import RecordStore, SavedOverride
from .sidecar import sidecar_id


class Overrides:
    """Override of each instance that has one."""

    def __init__(self, store: RecordStore[SavedOverride]) -> None:
        """Read the records. Raises `OSError`."""
        self._store = store
        self._records = FoldedDict((saved.service_id, saved) for saved in store.load_all())

    def get(self, entry: ServiceEntry) -> ServiceOverride:
        saved = self._records.get(_find_owner_id(entry))
        return NO_OVERRIDE if saved is None else saved.override

    def apply(self, entry: ServiceEntry) -> ServiceEntry:
        if (override := self.get(entry)) == NO_OVERRIDE:
            return entry
        return replace(entry, service=apply_override(entry.service, override), unmerged=entry.as_registered)

    def change(self, entry: ServiceEntry, change: ServiceOverride) -> bool:
        """Store a change, and return whether the override is now different. Raises `InvalidRequest`."""
        service = entry.service
        if entry.sidecar:
            raise InvalidRequest(f'"{service.id}" is a sidecar and follows its service. Set "{_find_owner_id(entry)}" instead.')
        require_valid_override(change)
        earlier = self.get(entry)
        override = combine(earlier, change)
        if override == NO_OVERRIDE:
            self.remove(service.id)
        elif override != earlier:
            require_valid_override(override)
            self._records[service.id] = SavedOverride(service_id=service.id, service=service.service, override=override)
            self._store.save(fold(service.id), self._records[service.id])
        return override != earlier

    def remove_if_replaced(self, entry: ServiceEntry) -> bool:
        """Remove an override if its ID now belongs to an instance of a different service, and return whether it does."""
        saved = self._records.get(entry.service.id)
        is_replaced = saved is not None and fold(saved.service) != fold(entry.service.service)
        if is_replaced:
            self.remove(entry.service.id)
        return is_replaced

    def remove_except(self, service_ids: Container[str]) -> None:
        for service_id in [key for key in self._records if key not in service_ids]:
            self.remove(service_id)

    def remove(self, service_id: str) -> None:
        if self._records.pop(service_id, None) is not None:
            self._store.remove(fold(service_id))


def _find_owner_id(entry: ServiceEntry) -> str:
    return entry.service.id.removesuffix(sidecar_id("")) if entry.sidecar else entry.service.id
