"""Storage of registrations in the data directory: one JSON file each, named after the MD5 of its ID.

The layout and the field names are Consul's, so that both can use the same data directory. Only the folders `alive`, `draining`
and `defaults` are additions.

Files are replaced atomically but not fsynced: a crash of the process loses nothing, and a write for each TTL heartbeat stays
cheap. If a power failure damages a file, the agent renames it, logs it and starts without it.
"""

import hashlib
import logging
import os
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import Any, Final, Generic, TypeVar

import msgspec

from discovery.model.definitions import CheckSpec
from discovery.model.duration import Duration, decode_duration
from discovery.model.naming import always, new_dict, null
from discovery.model.records import HealthCheck, NodeService, Record
from discovery.telemetry import fields

_log = logging.getLogger(__name__)

_DAMAGED_SUFFIX: Final = ".corrupt"
_TEMPORARY_SUFFIX: Final = ".tmp"


class SavedService(Record, frozen=True, kw_only=True):
    token: str = always(str)
    service: NodeService = always(NodeService)
    source: str = always(str)
    locally_registered_as_sidecar: bool = False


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


class SavedHeartbeat(Record, frozen=True, kw_only=True):
    """Last time at which the agent was alive, in seconds since the epoch, and the boot ID of the machine at that time."""

    at: int = always(int)
    boot: str = always(str)


class SavedDrain(Record, frozen=True, kw_only=True):
    """Draining service. `until` is the time of its deregistration in seconds since the epoch."""

    service_id: str = always(str)
    until: float = always(float)


class SavedDefaults(Record, frozen=True, kw_only=True):
    """Configuration entry that applies to a proxy. Empty if it does not exist."""

    entry: dict[str, Any] = always(new_dict)


T = TypeVar("T", SavedService, SavedCheck, SavedState, SavedHeartbeat, SavedDrain, SavedDefaults)


class RegistrationStore:
    """Registrations in a data directory. Without one (`-dev`), the store is always empty."""

    def __init__(self, data_dir: Path | None) -> None:
        """Create the folders. Raises `OSError`."""
        self.services: Folder[SavedService] = Folder(data_dir and data_dir / "services", SavedService)
        self.checks: Folder[SavedCheck] = Folder(data_dir and data_dir / "checks", SavedCheck)
        self.states: Folder[SavedState] = Folder(data_dir and data_dir / "checks" / "state", SavedState)
        self.heartbeats: Folder[SavedHeartbeat] = Folder(data_dir and data_dir / "checks" / "alive", SavedHeartbeat)
        self.drains: Folder[SavedDrain] = Folder(data_dir and data_dir / "services" / "draining", SavedDrain)


class Folder(Generic[T]):
    """Records of one type, each in its own file."""

    def __init__(self, path: Path | None, record_type: type[T]) -> None:
        self._path = path
        self._encoder = msgspec.json.Encoder(enc_hook=_encode_duration)
        self._record_type: type[T] = record_type
        if path is not None:
            path.mkdir(mode=0o700, parents=True, exist_ok=True)

    def save(self, key: str, record: T) -> None:
        """Write `record`, replacing an earlier one with the same key. Raises `OSError`."""
        if self._path is None:
            return
        path = self._path / _file_name(key)
        temporary = path.with_suffix(_TEMPORARY_SUFFIX)
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        with open(descriptor, "wb") as file:
            file.write(self._encoder.encode(record))
        temporary.replace(path)

    def remove(self, key: str) -> None:
        if self._path is not None:
            (self._path / _file_name(key)).unlink(missing_ok=True)

    def load(self, key: str) -> T | None:
        if self._path is None:
            return None
        path = self._path / _file_name(key)
        return self._read(path) if path.exists() else None

    def load_all(self) -> Iterator[T]:
        """Yield all readable records in a fixed order."""
        if self._path is None:
            return
        for path in sorted(self._path.iterdir()):
            if path.is_file() and not path.suffix and (record := self._read(path)) is not None:
                yield record

    @cached_property
    def _decoder(self) -> "msgspec.json.Decoder[T]":
        return msgspec.json.Decoder(self._record_type, dec_hook=decode_duration)

    def _decode(self, data: bytes) -> T:
        try:
            return self._decoder.decode(data)
        except msgspec.ValidationError:
            # Consul writes null for a service without tags.
            return self._decoder.decode(data.replace(b'"Tags":null', b'"Tags":[]', 1))

    def _read(self, path: Path) -> T | None:
        try:
            return self._decode(path.read_bytes())
        except (OSError, msgspec.DecodeError, ValueError) as error:
            _log.error(
                "damaged registration file was renamed to .corrupt, register the service or check again",
                extra=fields(file=path, error=error),
            )
            path.replace(path.with_suffix(_DAMAGED_SUFFIX))
            return None


def _file_name(key: str) -> str:
    return hashlib.md5(key.encode(), usedforsecurity=False).hexdigest()


def _encode_duration(value: Any) -> int:
    if isinstance(value, Duration):
        return int(value)
    raise TypeError(f"{type(value).__name__} cannot be encoded as JSON")
