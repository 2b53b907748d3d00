"""Tags of services with `enable_tag_override`, which both their owner and other programs may set.

When the owner changes the tags of a definition, they count until the catalog has them. After that the catalog's tags count, also
if the owner repeats the definition. The records are on disk, because a file may change while the agent is stopped.
"""

import logging
from collections.abc import Container

from msgspec.structs import replace

from discovery.model.identifiers import FoldedDict, fold
from discovery.model.records import NodeService
from discovery.telemetry import fields

from .persist import Folder, SavedTags

_log = logging.getLogger(__name__)


class TagOverrides:
    """Origin of the tags of each such service. A service has no record after an upgrade or the loss of the data directory."""

    def __init__(self, folder: Folder[SavedTags]) -> None:
        """Read the records. Raises `OSError`."""
        self._folder = folder
        self._records = FoldedDict((saved.service_id, saved) for saved in folder.load_all())
        self._has_started = False
        self._unconfirmed: dict[tuple[str, tuple[str, ...]], list[str] | None] = {}
        """Owner's tags at the time of each registration without a reply, by the ID and the tags in it."""

    def finish_start(self, service_ids: Container[str]) -> None:
        """Remove the records of all other services. From now on, an unknown service is a new one."""
        self._has_started = True
        for service_id in [key for key in self._records if key not in service_ids]:
            self.remove(service_id)

    def define(self, service: NodeService, present: NodeService | None) -> NodeService:
        """Record a definition by the owner that replaces `present`. Return it with the tags that count."""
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
        """Record a registration that may take effect after the owner has changed `defined`. Its tags are then no override."""
        self._unconfirmed[fold(service.id), tuple(service.tags)] = defined

    def forget_unconfirmed(self) -> None:
        self._unconfirmed.clear()

    def record_synced(self, service: NodeService, tags: list[str]) -> None:
        """Record that the catalog has `tags` for the local `service`, and that they count."""
        saved = self._records.get(service.id)
        defined = saved.defined if saved is not None and saved.is_synced else service.tags
        self._save(SavedTags(service_id=service.id, defined=defined, current=tags, is_synced=True))

    def remove(self, service_id: str) -> None:
        if self._records.pop(service_id, None) is not None:
            self._folder.remove(fold(service_id))

    def _save(self, saved: SavedTags) -> None:
        if self._records.get(saved.service_id) == saved:
            return
        self._records[saved.service_id] = saved
        try:
            self._folder.save(fold(saved.service_id), saved)
        except OSError as error:
            _log.warning(
                "origin of tags not stored, a restart may revert them; check the data directory",
                extra=fields(service=saved.service_id, error=error),
            )
