"""Tags of services that have set `enable_tag_override`. Both the service's owner and other applications may change these tags.

The *owner* is the client or file that registers the service at this agent. Other applications write tags directly to the catalog.

When the owner changes the tags in its definition, these tags win until they have reached the catalog. After that, the catalog's
tags win, even if the owner registers the same definition again. The owner's last tags are stored on disk, because a configuration
file may change while the agent is stopped.
"""

from collections.abc import Container

from msgspec.structs import replace

from discovery.base.identifiers import FoldedDict, fold
from discovery.model.records import NodeService

from .persist import RecordStore, SavedTags


class TagOverrides:
    """For each service that has set `enable_tag_override`: the tags that its owner has defined, and its current tags.

    A service may have no record after an upgrade, or after the loss of the data directory.
    """

    def __init__(self, store: RecordStore[SavedTags]) -> None:
        """Read the records. Raises `OSError`."""
        self._store = store
        self._records = FoldedDict((saved.service_id, saved) for saved in store.load_all())
        self._has_started = False
        self._unconfirmed: dict[tuple[str, tuple[str, ...]], list[str] | None] = {}
        """Catalog registrations that got no reply.

        The key is (service ID, tags sent), and the value is the owner's tags at that time.
        """

    def finish_start(self, service_ids: Container[str]) -> None:
        """Remove the records of services that are not in `service_ids`. From now on, a service without a record counts as new."""
        self._has_started = True
        for service_id in [key for key in self._records if key not in service_ids]:
            self.remove(service_id)

    def define(self, service: NodeService, present: NodeService | None) -> NodeService:
        """Record that the owner has registered `service` in place of `present`. Return `service` with the tags that it must get.

        If the owner has changed the tags in its definition, the service gets these new tags. Otherwise it keeps its current tags,
        which another application may have set.
        """
        saved = self._records.get(service.id)
        if not service.enable_tag_override:
            self.remove(service.id)
        elif saved is not None and saved.defined == service.tags:
            return replace(service, tags=saved.current)
        elif saved is not None or (self._has_started and (present is None or present.tags != service.tags)):
            self._save(SavedTags(service_id=service.id, defined=service.tags, current=service.tags, is_synced=False))
        return service

    def is_pending(self, service_id: str) -> bool:
        """Return whether the owner has changed the tags, and the catalog may not have them yet."""
        saved = self._records.get(service_id)
        return saved is not None and not saved.is_synced

    def may_adopt(self, remote: NodeService) -> bool:
        """Return whether the tags of a service in the catalog are newer than those of its owner."""
        saved = self._records.get(remote.id)
        if saved is None:
            return remote.enable_tag_override
        return saved.is_synced and self._unconfirmed.get((fold(remote.id), tuple(remote.tags)), saved.defined) == saved.defined

    def get_defined(self, service_id: str) -> list[str] | None:
        """Return the tags in the owner's definition. None if the service has no record."""
        saved = self._records.get(service_id)
        return None if saved is None else saved.defined

    def record_unconfirmed(self, service: NodeService, defined: list[str] | None) -> None:
        """Record that `service` was sent to the catalog without a reply. `defined` are the owner's tags at that time.

        The registration may still take effect after the owner has changed the tags again. This record lets `may_adopt` recognize
        the late tags as outdated, instead of taking them for another application's override.
        """
        self._unconfirmed[fold(service.id), tuple(service.tags)] = defined

    def forget_unconfirmed(self) -> None:
        self._unconfirmed.clear()

    def record_synced(self, service: NodeService, tags: list[str]) -> None:
        """Record that the catalog has `tags` for the local `service`, and that these are now its current tags."""
        saved = self._records.get(service.id)
        defined = saved.defined if saved is not None and saved.is_synced else service.tags
        self._save(SavedTags(service_id=service.id, defined=defined, current=tags, is_synced=True))

    def remove(self, service_id: str) -> None:
        if self._records.pop(service_id, None) is not None:
            self._store.remove(fold(service_id))

    def _save(self, saved: SavedTags) -> None:
        if self._records.get(saved.service_id) == saved:
            return
        self._records[saved.service_id] = saved
        self._store.save(fold(saved.service_id), saved)
