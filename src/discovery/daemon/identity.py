"""Node ID of the agent, and the data directory that stores it. A lock protects the directory from a second agent."""

import fcntl
import logging
import os
import re
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import IO

from discovery.base.errors import NEWER_FORMAT_ADVICE
from discovery.storage.errors import CorruptLog
from discovery.storage.files import LOG_FILE, atomic_write, make_directory, read_surviving_text, restrict_to_owner
from discovery.tasks import runtime
from discovery.telemetry import fields

_log = logging.getLogger(__name__)

_PATHS_WITH_SECRETS = ("raft", "serf", "services", "checks", "acl-tokens.json")
_FORMAT = "1"
"""Version of the data directory's layout. It also covers the files in Consul's formats, which have no version field."""
_READABLE_FORMATS = (_FORMAT, "2")
"""The next release may write 2 to shut out the releases before this one, and must still allow a rollback to this one."""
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
            self.path.parent.mkdir(parents=True, exist_ok=True)
            make_directory(self.path)
            self._lock = (self.path / "agent.lock").open("w")
        except OSError as error:
            if file := self.find_unusable_file():
                raise IdentityError(f"{file} can't be used: {error.strerror}; give all of data_dir to the agent's user") from None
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
        # Earlier releases, and copies of the directory, may have left files that all users can read.
        for name in _PATHS_WITH_SECRETS:
            with _using(self.path / name):
                restrict_to_owner(self.path / name)

    def _check_format(self) -> None:
        """Reject a directory that a later release has written. A directory without a version, such as Consul's, has format 1."""
        file = self.path / "format-version"
        with _using(file):
            found = read_surviving_text(file) if file.exists() else None
            if not found:
                atomic_write(file, f"{_FORMAT}\n".encode())
        if found == "":
            # The log and the snapshots have versions of their own, which still protect them.
            _log.warning("incomplete format version file was replaced", extra=fields(file=file))
        self._require_format(found)

    def _require_format(self, found: str | None) -> None:
        if found and found not in _READABLE_FORMATS:
            expected = " or ".join(_READABLE_FORMATS)
            raise IdentityError(f"data_dir {self.path} has format {found:.20}, expected {expected}; {NEWER_FORMAT_ADVICE}")

    def check_content(self, configured_id: str) -> None:
        """Raise `IdentityError` if a later release or another node has written the directory.

        This check neither locks nor changes the directory.
        """
        # `acquire` and `load_node_id` report or repair files that cannot be read.
        with suppress(OSError):
            self._require_format(read_surviving_text(self.path / "format-version"))
        with suppress(OSError):
            self._read_node_id(configured_id.lower())

    def find_unusable_file(self) -> Path | None:
        """Return the first file or directory of the agent for which the current user has insufficient permissions."""
        paths = [self.path / name for name in ("agent.lock", "format-version", "node-id", *_PATHS_WITH_SECRETS)]
        for path in paths:
            if os.path.isdir(path):
                if not os.access(path, os.R_OK | os.W_OK | os.X_OK):
                    return path
                if not path.is_symlink() or path.parent == self.path:
                    paths += sorted(child for child in path.glob("*") if child.name != "lost+found")
            elif os.path.exists(path):
                # The other files are replaced as a whole.
                is_written = path.name in ("agent.lock", LOG_FILE)
                if not os.access(path, os.R_OK | os.W_OK if is_written else os.R_OK):
                    return path
        return None

    def release(self) -> None:
        if self._lock is not None:
            self._lock.close()
            self._lock = None

    def load_node_id(self, configured: str, *, derive_from_host: bool = False, is_server: bool = False) -> str:
        """Return the stored node ID. If there is none, store and return `configured`, or a new ID if `configured` is empty.

        A new ID is random. With `derive_from_host`, it is derived from the machine ID instead. If a server's file `node-id` is
        truncated, the server takes the ID from its Raft log. Raises `IdentityError` if the directory belongs to another node.
        """
        configured = configured.lower()
        if configured:
            _require_uuid(configured, "specified NodeID is invalid")
        file = self.path / "node-id"
        with _using(file):
            stored = self._read_node_id(configured) if file.exists() else None
        if stored is not None and not _is_cut_off(stored):
            return stored
        node_id = create_volatile_node_id(configured, derive_from_host=derive_from_host)
        if is_server and (owner := self._read_log_owner()):
            self._require_owner(owner, configured)
            # An operator deletes the file in a copy of a directory, and two servers must never have the same ID.
            if stored is None and node_id != owner:
                raise IdentityError(
                    f"{file} is missing, and the Raft log belongs to server {owner}; if this is that server, write that ID into "
                    "the file; if this is a copy of it, start with an empty data_dir, which loses the copied data"
                )
            node_id = owner
        with _using(file):
            atomic_write(file, node_id.encode())
        if stored is not None:
            _log.warning("incomplete node ID file was replaced", extra=fields(file=file, node_id=node_id))
        return node_id

    def _read_node_id(self, configured: str) -> str:
        """Return the stored node ID, which may be incomplete.

        Raises `OSError`, and `IdentityError` if the file is corrupt or the ID differs from `configured`.
        """
        file = self.path / "node-id"
        stored = read_surviving_text(file).lower()
        if not _is_cut_off(stored):
            _require_uuid(stored, f"{file} is corrupt (restore it, or empty it to let the agent replace it)")
            self._require_owner(stored, configured)
        return stored

    def _require_owner(self, stored: str, configured: str) -> None:
        if configured and stored != configured:
            raise IdentityError(
                f"data_dir {self.path} belongs to node {stored}, not to the configured node_id {configured}; "
                "use the data_dir of this node or remove node_id from the configuration. "
                f"If {self.path / 'node-id'} is corrupt, write the configured ID into it"
            )

    def _read_log_owner(self) -> str:
        """Return the ID of the server whose Raft log is in the directory, or "" if none can be read. Raises `StorageError`."""
        # Imported here, so that a client does not load Raft.
        from discovery.storage.corrupt_log import CorruptLogReader
        from discovery.storage.log import LogStore

        file = self.path / "raft" / LOG_FILE
        if file.exists():
            with suppress(CorruptLog), closing(LogStore(file)) as log:
                return log.read_owner() or ""
        with _using(file):
            return CorruptLogReader(file).owner or ""


def explain_other_owner(data_dir: Path, node_id: str, owner: str) -> str:
    """Return the error for a server whose Raft log belongs to `owner`."""
    return (
        f"{data_dir / 'node-id'} has the ID {node_id}, but the Raft log belongs to server {owner}; if this is that server, write "
        "that ID into the file, and into node_id if it is set; if the log is a copy from another server, start with an empty "
        "data_dir, which loses the copied data"
    )


@contextmanager
def _using(file: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise IdentityError(f"{file} can't be used: {error.strerror}; check its permissions and the free space") from None


def _is_cut_off(text: str) -> bool:
    """Return whether `text` is only the beginning of a UUID."""
    rest = str(_HOST_NAMESPACE)[len(text) :]
    return bool(rest and _UUID.fullmatch(text + rest))


def create_volatile_node_id(configured: str, *, derive_from_host: bool = False) -> str:
    """Return the ID of an agent without data directory: `configured`, or a new one. Raises `IdentityError`."""
    if configured:
        _require_uuid(configured.lower(), "specified NodeID is invalid")
    return configured.lower() or (_host_id() if derive_from_host else "") or runtime.create_uuid()


def _host_id() -> str:
    """Return a node ID that is a hash of the machine ID, or an empty text if the machine has no ID.

    The hash is needed because the machine ID itself must not be published.
    """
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
