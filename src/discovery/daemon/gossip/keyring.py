"""Keyring of a gossip pool: the option `encrypt`, the file that stores the keys, and the operations that rotate them.

Source: Consul documentation (`encrypt`, `disable_keyring_file`). Once the file exists, the agent ignores `encrypt`. The file is a
JSON list of keys in base64. The first one is the primary key.

One case differs from Consul. An agent that starts with a wrong key cannot join, and the operator then corrects `encrypt`. So a
key from `encrypt` is unconfirmed until the agent meets another member, and `encrypt` replaces an unconfirmed key. A second file
marks this state. It has a digest of the key, so that it no longer applies once anything else has changed the keyring.
"""

import base64
import hashlib
import json
import logging
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from discovery.base.errors import NotStored
from discovery.gossip.keys import KeyResult
from discovery.gossip.security import KeyRefused
from discovery.membership.pool import GossipPool
from discovery.model.rpc.requests import KeyringRequest, KeyringResponse
from discovery.storage.files import atomic_write, make_directory, read_surviving_text
from discovery.storage.pending_files import PendingFiles
from discovery.syntax import base64_text
from discovery.syntax.user_files import decode_json
from discovery.telemetry import fields

_log = logging.getLogger(__name__)

_WHOLE_KEY = re.compile(r'"([A-Za-z0-9+/]{22}==|[A-Za-z0-9+/]{32}|[A-Za-z0-9+/]{43}=)"')
_STORE_SECONDS = 2.0
"""Maximum wait for the disk. The response to a key change must arrive before the query ends, after about 3 s in a small pool."""
_ADVICE = "copy it from another agent, or set encrypt to the key of the cluster and then delete the file"


async def execute_request(pool: GossipPool, request: KeyringRequest, datacenter: str, *, wan: bool = False) -> KeyringResponse:
    """Execute a keyring operation on all members of `pool`. The response lists the members that failed."""
    try:
        result = await _execute(pool, request.operation, base64_text.decode(request.key), request.relay_factor)
    except (KeyRefused, base64_text.InvalidBase64) as error:
        return KeyringResponse(wan=wan, datacenter=datacenter, error=str(error))
    return KeyringResponse(
        wan=wan,
        datacenter=datacenter,
        messages=result.messages or None,
        keys=result.keys,
        primary_keys=result.primary_keys,
        num_nodes=result.nodes,
        error=_summarize_failures(result),
    )


def _summarize_failures(result: KeyResult) -> str:
    if result.errors:
        return f"{result.errors}/{result.nodes} nodes reported failure"
    if result.responses != result.nodes:
        return f"{result.responses}/{result.nodes} nodes reported success"
    return ""


async def _execute(pool: GossipPool, operation: str, key: bytes, relay_factor: int) -> KeyResult:
    if operation == "list":
        return await pool.list_keys(relay_factor=relay_factor)
    change = {"install": pool.install_key, "use": pool.use_key, "remove": pool.remove_key}[operation]
    return await change(key, relay_factor=relay_factor)


class KeyringError(Exception):
    """Invalid keyring file. The text names the file and the problem."""


class KeyringFiles:
    """Keyring files of a running agent, by pool ("LAN" or "WAN"). Only the constructor blocks; call it after `load`."""

    def __init__(self, files: Mapping[str, Path]) -> None:
        self._files = files
        self._keys: dict[str, Sequence[bytes]] = {pool: read(file) for pool, file in files.items() if file.exists()}
        self.overrides_encrypt = any(not is_unconfirmed(files[pool]) for pool in self._keys)
        """Whether stored keys will override the option `encrypt` at the next start."""
        self._pending = PendingFiles("gossip keys")
        self._pending.add_existing(mark for mark in map(_get_mark, files.values()) if mark.exists())

    def confirm(self) -> None:
        """Record that the stored keys belong to a cluster, so that they override `encrypt`."""
        for pool in self._keys:
            self.overrides_encrypt = True
            self._pending.remove(_get_mark(self._files[pool]))

    def save(self, pool: str, keys: Sequence[bytes]) -> None:
        """Store the keys in the background, if the pool has a keyring file."""
        if pool in self._files:
            self.overrides_encrypt = True
            self._keys[pool] = keys
            self._pending.write(self._files[pool], _encode(keys))

    async def flush(self) -> str:
        """Wait until the keys are on disk. Return an error message if they are not, and otherwise an empty string."""
        error = await self._pending.flush(seconds=_STORE_SECONDS)
        return str(NotStored(error)) if error else ""

    def check_configured_key(self, encrypt: str) -> None:
        """Warn if the pools do not use the key of the option `encrypt`."""
        for pool, keys in self._keys.items():
            check_configured_key(self._files[pool], keys, encrypt, pool=pool)

    async def close(self) -> None:
        await self._pending.close()


def load(file: Path | None, encrypt: str, *, pool: str = "LAN") -> list[bytes] | None:
    """Return the gossip keys, the primary key first, or None if gossip is not encrypted. Raises `KeyringError`.

    If `file` does not exist yet, store the key `encrypt` in it. If `file` is None, nothing is stored. `pool` is "LAN" or "WAN",
    for the log.
    """
    try:
        return _load(file, encrypt, pool)
    except OSError as error:
        raise KeyringError(f"keyring file {file} can't be used: {error.strerror}; check permissions and free space") from None


def _load(file: Path | None, encrypt: str, pool: str) -> list[bytes] | None:
    if file is not None and file.exists():
        try:
            keys = read(file)
        except KeyringError:
            _repair(file, encrypt)
            keys = read(file)
        if not encrypt or base64.b64decode(encrypt) in keys:
            return keys
        if not is_unconfirmed(file):
            check_configured_key(file, keys, encrypt, pool=pool)
            return keys
        _log.info("encrypt replaces the stored gossip key, with which this agent has met no other", extra=fields(keyring=pool))
    if not encrypt:
        if file is not None and (other := next(file.parent.glob("*.keyring"), None)):
            raise KeyringError(
                f"keyring file {file} is missing although {other} exists; restore it or set encrypt, "
                "or delete both to disable encryption"
            )
        return None
    keys = [base64.b64decode(encrypt)]
    if file is not None:
        save(file, keys)
        # Without the mark, the operator only has to delete the keyring, as the warning says.
        atomic_write(_get_mark(file), _hash_file(file), is_durable=False)
    return keys


def is_unconfirmed(file: Path) -> bool:
    """Return whether `file` has only the key of `encrypt`, and the agent has never met another member. Raises `OSError`."""
    return _get_mark(file).exists() and _get_mark(file).read_bytes() == _hash_file(file)


def _get_mark(file: Path) -> Path:
    return file.with_suffix(".unconfirmed")


def _hash_file(file: Path) -> bytes:
    return hashlib.sha256(file.read_bytes()).hexdigest().encode()


def check_configured_key(file: Path, keys: Sequence[bytes], encrypt: str, *, pool: str) -> None:
    """Log a warning if `keys`, which were read from `file`, do not include the key of the option `encrypt`.

    Also warn if `encrypt` is empty: the operator may expect unencrypted gossip, but the stored keys stay in use.
    """
    if not encrypt:
        _log.warning(
            "gossip remains encrypted with the keys in the keyring file, delete the file on all agents to disable encryption",
            extra=fields(keyring=pool, file=file),
        )
    elif base64.b64decode(encrypt) not in keys:
        _log.warning(
            "keyring doesn't include key provided with -encrypt, using keyring",
            extra=fields(
                keyring=pool,
                file=file,
                solution="change the key of a running cluster with 'keyring -install' and 'keyring -use'; "
                "on a new agent, delete the file and restart",
            ),
        )


def save(file: Path, keys: Sequence[bytes]) -> None:
    """Replace the file atomically, and wait until it is on disk. Raises `OSError`."""
    make_directory(file.parent)
    atomic_write(file, _encode(keys))


def _encode(keys: Sequence[bytes]) -> bytes:
    return json.dumps([base64.b64encode(key).decode() for key in keys]).encode()


def _repair(file: Path, encrypt: str) -> None:
    """Rewrite a truncated keyring file with the keys that remain in it, or with `encrypt` if none do. Raises `OSError`."""
    text = read_surviving_text(file)
    if text and (not text.startswith("[") or "]" in text):
        return
    remaining = _WHOLE_KEY.findall(text)
    if remaining or encrypt:
        save(file, [base64.b64decode(key) for key in remaining or [encrypt]])
        _log.warning(
            "incomplete keyring file was replaced; if keys were rotated, compare them with 'keyring -list', and if this agent "
            "cannot join, copy the file from another agent",
            extra=fields(file=file, source="its remaining keys" if remaining else "encrypt"),
        )


def read(file: Path) -> list[bytes]:
    """Return the keys in `file`. Raises `KeyringError`."""
    try:
        keys = [base64_text.decode(text) for text in msgspec.convert(decode_json(file.name, file.read_bytes()), list[str])]
    except (OSError, ValueError) as error:
        raise KeyringError(f"keyring file {file} can't be read: {error}; {_ADVICE}") from None
    if not keys or any(len(key) not in (16, 24, 32) for key in keys):
        raise KeyringError(f"keyring file {file} has no keys, or keys of other than 16, 24 or 32 bytes; {_ADVICE}")
    return keys
