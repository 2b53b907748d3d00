"""Content of a database of etcd 3.4 to 3.6: a snapshot, or the file `member/snap/db`."""

from collections.abc import Callable, Iterator
from typing import BinaryIO, Final

import msgspec

from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.auth import ROOT, AuthState, Role, User
from discovery.features.etcd.state.leases import Lease
from discovery.features.etcd.state.pairs import Pair, make_deletion, make_pair
from discovery.features.etcd.state.store import EtcdStore
from discovery.wire.protobuf import decode_trusted

from . import layout
from . import messages as m
from .bbolt import BoltFile, CorruptFile

_MAX_NUMBER: Final = 2**62
"""Limit for revisions and indexes. They must still fit into 64 bits after a restore has raised them."""


class Member(msgspec.Struct, frozen=True):
    id: int
    name: str = ""
    peer_urls: list[str] = msgspec.field(name="peerURLs", default=[])


class Database:
    """Database in a seekable file. The constructor reads all versions once. All methods raise `CorruptFile`."""

    def __init__(self, file: BinaryIO) -> None:
        self.file = BoltFile(file)
        if not (self.file.has_bucket(layout.KEYS) and self.file.has_bucket(layout.SETTINGS)):
            raise CorruptFile('it does not have the bucket "key" or "meta", so etcd did not write it')
        settings = dict(self.file.read_bucket(layout.SETTINGS))
        self.consistent_index = _decode_number(settings, layout.APPLIED_INDEX)
        """Index of the last entry of etcd's log that the database contains."""
        self.term = _decode_number(settings, layout.TERM)
        # Clients were told of a compaction when it was scheduled, and it may have removed some versions already.
        compactions = (layout.SCHEDULED_COMPACTION, layout.FINISHED_COMPACTION)
        self.compact_revision = max(_decode_number(settings, name) for name in compactions) or -1
        # A compaction may have removed all changes of the newest revision.
        self.revision = max(1, self.compact_revision)
        for revision, _ in _read_rows(self.file, layout.KEYS, _decode_version):
            self.revision = max(self.revision, revision)

    def read_versions(self) -> Iterator[Pair]:
        """Yield the retained puts and deletions, the oldest first."""
        return (pair for _, pair in _read_rows(self.file, layout.KEYS, _decode_version) if pair is not None)

    def read_members(self) -> list[Member]:
        return read_members(self.file)

    def read_store(self) -> EtcdStore:
        """Return a store with the revisions, leases, users and roles, but without versions and without a key for tokens."""
        store = EtcdStore()
        store.keyspace.revision = self.revision
        store.keyspace.compact_revision = self.compact_revision
        store.leases.update((lease.id, lease) for lease in _read_rows(self.file, layout.LEASES, _decode_lease))
        self._read_auth(store.auth)
        return store

    def _read_auth(self, auth: AuthState) -> None:
        settings = dict(self.file.read_bucket(layout.AUTH))
        switch = settings.get(layout.AUTH_ENABLED, b"\x00")
        if switch not in (b"\x00", b"\x01"):
            raise CorruptFile(f"authEnabled is {switch!r:.40}, expected 0 or 1")
        auth.is_enabled = switch == b"\x01"
        auth.revision = auth.enabled_revision = _decode_number(settings, layout.AUTH_REVISION) or 1
        auth.roles = {role.name: role for role in _read_rows(self.file, layout.ROLES, _decode_role)}
        users = _read_rows(self.file, layout.USERS, lambda key, value: _decode_user(key, value, auth.revision))
        auth.users = {user.name: user for user in users}
        if auth.is_enabled and ROOT not in auth.users:
            raise CorruptFile("authentication is enabled, but the user root is missing")


def read_members(file: BoltFile) -> list[Member]:
    """Return the members of the cluster, without reading the versions. Raises `CorruptFile`."""
    return list(_read_rows(file, layout.MEMBERS, lambda _, value: msgspec.json.decode(value, type=Member)))


def _read_rows[T](file: BoltFile, bucket: bytes, decode: Callable[[bytes, bytes], T]) -> Iterator[T]:
    for key, value in file.read_bucket(bucket):
        try:
            yield decode(key, value)
        except (ValueError, RecursionError, msgspec.DecodeError) as error:
            raise CorruptFile(f'row {key[:32].hex()} of the bucket "{bucket.decode()}" is invalid: {error}') from None


def _decode_number(settings: dict[bytes, bytes], name: bytes) -> int:
    """Return a number or a revision, or 0 if it is missing."""
    encoded = settings.get(name, bytes(8))
    number = int.from_bytes(encoded[:8])
    if len(encoded) not in (8, layout.REVISION.size) or number > _MAX_NUMBER:
        raise CorruptFile(f"{name.decode()} is {encoded[:32].hex()}, expected a number")
    return number


def _decode_version(row_key: bytes, encoded: bytes) -> tuple[int, Pair | None]:
    """Decode an `mvccpb.KeyValue`, and return it with its revision."""
    revision = int.from_bytes(row_key[:8])
    suffix = row_key[layout.REVISION.size :]
    if len(row_key) < layout.REVISION.size or suffix not in (b"", layout.DELETION_MARK) or not 0 < revision <= _MAX_NUMBER:
        raise ValueError("its key is not a revision")
    if not encoded:
        # `etcdutl snapshot restore --bump-revision` raises the revision with an empty row.
        return revision, None
    message = decode_trusted(m.KeyValue, encoded)
    key = message.key
    created = message.create_revision
    modified = message.mod_revision
    version = message.version
    if not key:
        raise ValueError("it has no key")
    if suffix:
        return revision, make_deletion(key, revision)
    if not (0 < created <= modified == revision and 0 < version <= _MAX_NUMBER):
        raise ValueError(f"it states version {version} and the revisions {created} and {modified}, expected {revision}")
    return revision, make_pair(key, created, revision, version, message.value, message.lease)


def _decode_lease(key: bytes, encoded: bytes) -> Lease:
    lease = decode_trusted(m.Lease, encoded)
    if not lease.id or key != lease.id.to_bytes(8, signed=True):
        raise ValueError(f"it has the id {lease.id}")
    return Lease(lease.id, lease.ttl, granted_at=1, remaining=max(0, lease.remaining_ttl))


def _decode_name(key: bytes, message: m.User | m.Role) -> str:
    if message.name.encode() != key:
        raise ValueError("its name differs from its key")
    return message.name


def _decode_user(key: bytes, encoded: bytes, auth_revision: int) -> User:
    user = decode_trusted(m.User, encoded)
    return User(_decode_name(key, user), user.password_hash, user.options.no_password, auth_revision, tuple(user.roles))


def _decode_role(key: bytes, encoded: bytes) -> Role:
    message = decode_trusted(m.Role, encoded)
    permissions = tuple(o.Permission(each.kind, each.key, each.range_end) for each in message.permissions)
    if any(each.kind not in (o.READ, o.WRITE, o.READ_WRITE) for each in permissions):
        raise ValueError("a permission has an unknown type")
    return Role(_decode_name(key, message), permissions)
