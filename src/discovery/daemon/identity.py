"""Node ID of the agent, and the data directory that stores it. A lock protects the directory from a second agent."""

import fcntl
import os
import re
import uuid
from pathlib import Path
from typing import IO

from discovery.model.errors import NEWER_FORMAT_ADVICE

_FORMAT = "1"
"""Version of the layout, and of all files in Consul's formats, which have no field for a version."""
_MACHINE_ID = Path("/etc/machine-id")
_HOST_NAMESPACE = uuid.UUID("8f6e1c1e-3a39-4d55-9c3e-6f0d1c0e7b52")
_UUID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")


class IdentityError(Exception):
    """Unusable data directory or node ID. The text explains the problem and the solution."""


class DataDirectory:
    """Data directory of the agent, locked while the agent runs."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock: IO[str] | None = None

    def acquire(self) -> None:
        """Create the directory if it does not exist, and lock it. Raises `IdentityError`."""
        try:
            self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._lock = (self.path / "agent.lock").open("w")
        except OSError as error:
            raise IdentityError(
                f"data_dir {self.path} can't be used: {error.strerror}; use a directory that the agent can create and write to"
            ) from None
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise IdentityError(
                f"data_dir {self.path} is in use by another running agent; stop that agent or use another data_dir"
            ) from None
        self._check_format()

    def _check_format(self) -> None:
        """Refuse the directory of a later release. One without a version, such as Consul's, has the first format."""
        file = self.path / "format-version"
        try:
            found = file.read_text(errors="replace").strip() if file.exists() else ""
            if not found:
                file.touch(mode=0o600)
                file.write_text(f"{_FORMAT}\n")
        except OSError as error:
            raise IdentityError(f"{file} can't be used: {error.strerror}; check its permissions and the free space") from None
        if found not in ("", _FORMAT):
            raise IdentityError(f"data_dir {self.path} has format {found:.20}, expected {_FORMAT}; {NEWER_FORMAT_ADVICE}")

    def release(self) -> None:
        if self._lock is not None:
            self._lock.close()
            self._lock = None

    def load_node_id(self, configured: str, *, derive_from_host: bool = False) -> str:
        """Return the stored node ID. If there is none, store `configured` or a new ID.

        With `derive_from_host`, a new ID is the same for all agents of this machine, otherwise it is random. Raises
        `IdentityError` if the directory belongs to another node.
        """
        configured = configured.lower()
        if configured:
            _require_uuid(configured, "specified NodeID is invalid")
        file = self.path / "node-id"
        if file.exists():
            stored = file.read_text().strip().lower()
            _require_uuid(stored, f"{file} is damaged (restore it, or delete it to get a new node ID)")
            if configured and stored != configured:
                raise IdentityError(
                    f"data_dir {self.path} belongs to node {stored}, not to the configured node_id {configured}; "
                    "use the data_dir of this node or remove node_id from the configuration"
                )
            return stored
        node_id = configured or (_host_id() if derive_from_host else "") or str(uuid.uuid4())
        _write_private(file, node_id)
        return node_id


def create_volatile_node_id(configured: str) -> str:
    """Return the ID of an agent without data directory: `configured`, or a random one. Raises `IdentityError`."""
    if configured:
        _require_uuid(configured.lower(), "specified NodeID is invalid")
    return configured.lower() or str(uuid.uuid4())


def _host_id() -> str:
    """Return an ID derived from the machine ID, which must not be published itself. Empty if the machine has none."""
    try:
        machine_id = _MACHINE_ID.read_text().strip()
    except OSError:
        return ""
    return str(uuid.uuid5(_HOST_NAMESPACE, machine_id)) if machine_id else ""


def _require_uuid(text: str, problem: str) -> None:
    if len(text) != 36:
        raise IdentityError(f"failed to setup node ID: {problem}: uuid string is wrong length")
    if not _UUID.fullmatch(text):
        raise IdentityError(f"failed to setup node ID: {problem}: invalid uuid")


def _write_private(file: Path, text: str) -> None:
    descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "w") as handle:
        handle.write(text)
        handle.flush()
        os.fsync(handle.fileno())
