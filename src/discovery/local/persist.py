"""Storage of registrations in the data directory: one JSON file each, named after the MD5 of its ID.

The layout and the field names are Consul's, so that both can use the same data directory. Only the directories `alive`,
`draining`, `tags`, `overrides` and `defaults` and the fields `check_ids` and `refused` are additions.

Consul since 1.9.11 names the files after the SHA-256 of the ID. They are renamed at the start, so that each record has one file.
Those releases of Consul rename them back.

Registrations and their removals reach the disk in the background, in a way that survives a power failure (`write_order.py`).
If such a file is corrupt anyway, the agent renames it and logs it. A critical check takes the place of a lost one.

Results of checks change too often for an fsync. A corrupt result is only deleted, because the check reports again.

The files are read only while the agent starts.
"""

import asyncio
import hashlib
import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property, partial
from operator import attrgetter
from pathlib import Path
from typing import Any, Final

import msgspec

from discovery.base.identifiers import fold
from discovery.model.definitions import CheckSpec
from discovery.model.overrides import ServiceOverride
from discovery.model.records import HealthCheck, NodeService, Record
from discovery.storage.files import TEMPORARY_FILES, atomic_write, fsync_dir, make_directory
from discovery.storage.pending_files import Owner, PendingFiles, write_each
from discovery.syntax.duration import Duration, decode_duration
from discovery.syntax.field_names import always, new_dict, null
from discovery.telemetry import fields

from .sidecar import sidecar_id
from .write_order import write_in_order

_log = logging.getLogger(__name__)

_CORRUPT_SUFFIX: Final = ".corrupt"
_NAME_LENGTH: Final = 32


class SavedService(Record, frozen=True, kw_only=True):
    token: str = always(str)
    service: NodeService = always(NodeService)
    source: str = always(str)
    locally_registered_as_sidecar: bool = False
    check_ids: list[str] | None = None
    """IDs of the service's checks when this file was written.

    If a check's own file is corrupt, this list tells the agent which service the check belonged to.
    """
    refused: bool = False
    """Whether the servers have rejected this service and never accepted its ID.

    If so, an instance with this ID in the catalog was not registered by this agent, and the agent must not withdraw it.
    """


class SavedCheck(Record, frozen=True, kw_only=True):
    check: HealthCheck = always(HealthCheck)
    chk_type: CheckSpec | None = always(null)
    token: str = always(str)
    source: str = always(str)


class SavedState(Record, frozen=True, kw_only=True):
    """Last result of a check. `expires` is in seconds since the epoch, and 0 for checks without TTL."""

    check_id: str = always(str)
    output: str = always(str)
    status: str = always(str)
    expires: int = always(int)
    service_id: str | None = None
    """ID of the check's service, or empty for a check of the node. None in Consul's files and in old ones."""
    target: int | None = None
    """Checksum of what the check examines (`states.hash_target`).

    None for TTL checks, in Consul's files and in old ones.
    """


class SavedHeartbeat(Record, frozen=True, kw_only=True):
    """Last time at which the agent was alive, in seconds since the epoch, and the boot ID of the machine at that time."""

    at: int = always(int)
    boot: str = always(str)
    is_restarting: bool = False
    """Whether the agent has announced a restart."""


class SavedDrain(Record, frozen=True, kw_only=True):
    """Draining service. `until` is the time of its deregistration in seconds since the epoch."""

    service_id: str = always(str)
    until: float = always(float)


class SavedTags(Record, frozen=True, kw_only=True):
    """Tags of a service that has set `enable_tag_override`.

    `defined` are the tags in the service's registration. `current` are the tags in use, which another application may have set.
    """

    service_id: str = always(str)
    defined: list[str] = always(list)
    current: list[str] = always(list)
    is_synced: bool = always(bool)
    """Whether the tags in `defined` have reached the catalog. From then on, other applications may override them."""


class SavedOverride(Record, frozen=True, kw_only=True):
    """Override of the instance with this ID and this service name."""

    service_id: str = always(str)
    service: str = always(str)
    override: ServiceOverride = always(ServiceOverride)


class SavedDefaults(Record, frozen=True, kw_only=True):
    """Stored copy of a config entry that applies to a proxy. The copy is empty if the servers have no such entry."""

    entry: dict[str, Any] = always(new_dict)


class SavedPort(Record, frozen=True, kw_only=True):
    """Port at which a proxy exposes a check."""

    check_id: str = always(str)
    port: int = always(int)


class RegistrationStore:
    """Registrations in a data directory. Without one (`-dev`), the store is always empty."""

    def __init__(self, data_dir: Path | None) -> None:
        """Create the directories. Raises `OSError`."""
        services = data_dir and data_dir / "services"
        checks = data_dir and data_dir / "checks"
        self.pending = PendingFiles("registrations", partial(write_in_order, services))
        self.unsynced = PendingFiles("check results", partial(write_each, is_durable=False))
        """Queue for the files that need no fsync, because the agent can replace them by itself."""
        self.services: RecordStore[SavedService] = RecordStore(services, SavedService, self.pending)
        self.checks: RecordStore[SavedCheck] = RecordStore(checks, SavedCheck, self.pending)
        self.states: RecordStore[SavedState] = RecordStore(checks and checks / "state", SavedState, self.unsynced)
        self.heartbeats: RecordStore[SavedHeartbeat] = RecordStore(checks and checks / "alive", SavedHeartbeat, self.unsynced)
        self.ports: RecordStore[SavedPort] = RecordStore(checks and checks / "ports", SavedPort, self.pending)
        self.drains: RecordStore[SavedDrain] = RecordStore(services and services / "draining", SavedDrain, self.pending)
        self.tags: RecordStore[SavedTags] = RecordStore(services and services / "tags", SavedTags, self.pending)
        self.overrides = RecordStore(services and services / "overrides", SavedOverride, self.pending)
        self.defaults: RecordStore[SavedDefaults] = RecordStore(services and services / "defaults", SavedDefaults, self.unsynced)
        self._consul_defaults = {path.name: path for path in services.glob("configs/*")} if services else {}
        self.unsynced.add_existing(self._consul_defaults.values())
        self.services.rename_foreign_files(attrgetter("service.id"))
        self.checks.rename_foreign_files(attrgetter("check.check_id"))
        self.states.rename_foreign_files(attrgetter("check_id"))

    async def close(self) -> None:
        """Wait a limited time for the pending changes."""
        await asyncio.gather(self.pending.close(), self.unsynced.close())

    def is_from_newer_consul(self, service_id: str) -> bool:
        """Return whether Consul 1.13 or later has written the file of a service. Raises `OSError`."""
        return "PeerName" in self.services.load_fields(service_id).get("Service", ())

    def remove_service(self, service_id: str) -> None:
        """Remove the file of a service, and Consul's copy of its central configuration."""
        self.services.remove(service_id)
        for name in list_file_names(service_id):
            if path := self._consul_defaults.pop(name, None):
                self.unsynced.remove(path)


class RecordStore[T: Record]:
    """Records of one type, each in its own file.

    `save` and `remove` queue their change in `pending`. All other methods block, so use them only while the agent starts.
    """

    def __init__(self, path: Path | None, record_type: type[T], pending: PendingFiles) -> None:
        self._path = path
        self._pending = pending
        self._encoder = msgspec.json.Encoder(enc_hook=_encode_duration)
        self._record_type: type[T] = record_type
        self._to_owner = to_check_owner if record_type in (SavedCheck, SavedPort) else to_service_owner
        if path is not None:
            make_directory(path)
            for temporary in path.glob(TEMPORARY_FILES):
                temporary.unlink()
            pending.add_existing(self._list_files())

    def rename_foreign_files(self, key_of: Callable[[T], str]) -> None:
        """Rename files with Consul's newer names (SHA-256) to our names (MD5 of the record's key). Raise `OSError`.

        If a record has a file under both names, the newer file is kept.
        """
        for path in self._list_files():
            if len(path.name) == _NAME_LENGTH:
                continue
            try:
                target = path.with_name(file_name(key_of(self._decode(path.read_bytes()))))
            except OSError, msgspec.DecodeError, ValueError:
                # `load_all` reports and replaces corrupt files.
                continue
            if target.exists() and target.stat().st_mtime_ns > path.stat().st_mtime_ns:
                path.unlink()
            else:
                path.replace(target)
                self._pending.add_existing([target])

    def save(self, key: str, record: T, *owners: Owner, is_lazy: bool = False) -> None:
        """Write `record`, replacing an earlier one with the same key.

        `owners` are those of the change besides the service or check that `key` names (`write_order.py`).
        """
        if self._path is not None:
            data = self._encoder.encode(record)
            self._pending.write(self._path / file_name(key), data, {self._to_owner(key), *owners}, is_lazy=is_lazy)

    def remove(self, key: str, *owners: Owner) -> None:
        if self._path is not None:
            self._pending.remove(self._path / file_name(key), {self._to_owner(key), *owners})

    def move_now(self, key: str, new_key: str, record: T) -> None:
        """Write `record` durably, and then delete the file of `key` if the key has changed. Raises `OSError`."""
        assert self._path is not None
        atomic_write(target := self._path / file_name(new_key), self._encoder.encode(record))
        self._pending.add_existing([target])
        if new_key != key:
            (self._path / file_name(key)).unlink()
            fsync_dir(self._path)

    def find_position(self, key: str) -> tuple[int, str]:
        """Return a value that sorts files by the time of their last write, and then as `load_all` does. Raises `OSError`."""
        assert self._path is not None
        return (self._path / file_name(key)).stat().st_mtime_ns, file_name(key)

    def has_file(self, key: str) -> bool:
        """Return whether a file exists for `key`, even if it is corrupt."""
        return self._path is not None and (self._path / file_name(key)).exists()

    def list_intact(self) -> list[T]:
        """Return all readable records, and leave corrupt files to `load_all`."""
        records = []
        for path in self._list_files():
            with suppress(OSError, msgspec.DecodeError, ValueError):
                records.append(self._decode(path.read_bytes()))
        return records

    def load_by_name(self) -> dict[str, T]:
        """Return all readable records by the `file_name` of their keys. Raises `OSError`."""
        return {path.name: record for path in self._list_files() if (record := self._read(path)) is not None}

    def load_fields(self, key: str) -> dict[str, Any]:
        """Return the raw JSON fields of the file for `key`, including those that the record type does not have. Raise `OSError`.

        The file must be one that `load_all` could read.
        """
        path = self._path and self._path / file_name(key)
        return msgspec.json.decode(path.read_bytes(), type=dict[str, Any]) if path and path.exists() else {}

    def load_all(self, substitute: Callable[[str], tuple[str, T]] | None = None) -> Iterator[T]:
        """Yield all readable records in a fixed order. Raises `OSError`.

        `substitute` gets the name of a corrupt file, and returns the key and the record that take its place.
        """
        for path in self._list_files():
            if self._pending.is_being_removed(path):
                continue
            if (record := self._read(path, substitute)) is not None:
                yield record

    def _list_files(self) -> list[Path]:
        return sorted(path for path in self._path.iterdir() if path.is_file() and not path.suffix) if self._path else []

    @cached_property
    def _decoder(self) -> msgspec.json.Decoder[T]:
        return msgspec.json.Decoder(self._record_type, dec_hook=decode_duration)

    def _decode(self, data: bytes) -> T:
        try:
            return self._decoder.decode(data)
        except msgspec.ValidationError:
            # Go writes null for each empty list, such as the tags of a service.
            parts = msgspec.json.decode(data, type=dict[str, Any])
            for name, part in parts.items():
                if isinstance(part, dict):
                    parts[name] = {field: value for field, value in part.items() if value is not None}
            return self._decoder.decode(msgspec.json.encode(parts))

    def _read(self, path: Path, substitute: Callable[[str], tuple[str, T]] | None = None) -> T | None:
        try:
            return self._decode(path.read_bytes())
        except (OSError, msgspec.DecodeError, ValueError) as error:
            if self._record_type in (SavedState, SavedHeartbeat, SavedDefaults):
                _log.info("corrupt file was deleted; the agent recreates it", extra=fields(file=path, error=error))
                self._pending.remove(path)
                return None
            _log.error(
                "corrupt file was renamed to .corrupt; if it contained a service or check, register that again",
                extra=fields(file=path, error=error),
            )
        if substitute is None:
            path.replace(path.with_suffix(_CORRUPT_SUFFIX))
            return None
        # The file must remain until its substitute is on disk, or the next start would find neither.
        with suppress(OSError):
            atomic_write(path.with_suffix(_CORRUPT_SUFFIX), path.read_bytes())
        key, record = substitute(path.name)
        atomic_write(path.with_name(file_name(key)), self._encoder.encode(record))
        self._pending.add_existing([path.with_name(file_name(key))])
        if file_name(key) != path.name:
            path.unlink()
        return record


def to_service_owner(service_id: str) -> Owner:
    """Return the owner of a service's files. One request changes a service and its sidecar, so they have the same owner."""
    return "service", fold(service_id).partition(sidecar_id(""))[0]


def to_check_owner(check_id: str) -> Owner:
    return "check", fold(check_id)


def list_owners(service_id: str) -> list[Owner]:
    """Return the further owners of the file of a check with this service. A check of the node has none."""
    return [to_service_owner(service_id)] if service_id else []


def file_name(key: str) -> str:
    """Return the name of the file for the record with this key."""
    return hashlib.md5(key.encode(), usedforsecurity=False).hexdigest()


def list_file_names(key: str) -> tuple[str, str]:
    """Return the names that any release of Consul gives to the file for this key."""
    return file_name(key), hashlib.sha256(key.encode()).hexdigest()


def _encode_duration(value: Any) -> int:
    if isinstance(value, Duration):
        return int(value)
    raise TypeError(f"{type(value).__name__} cannot be encoded as JSON")
