"""The content of a store as the buckets of etcd 3.5."""

import json
import zlib
from collections.abc import Callable, Iterator

from discovery.features.etcd.api.version import CLUSTER_VERSION
from discovery.features.etcd.files import layout
from discovery.features.etcd.files import messages as m
from discovery.features.etcd.files.layout import Row
from discovery.features.etcd.state.auth import Role, User
from discovery.features.etcd.state.leases import Lease
from discovery.features.etcd.state.ranges import sort_in_steps
from discovery.features.etcd.state.store import EtcdStore
from discovery.state.containers.tables import Steps

from .bbolt import Buckets


class StoreView:
    """A store at one moment. It shares the versions with the store, and is unaffected by later changes.

    Run `prepare` before reading it, and `release` afterwards.
    """

    def __init__(self, store: EtcdStore) -> None:
        self.revision = store.revision
        self.compact_revision = store.compact_revision
        self._history = store.keyspace.history.copy()
        self._leases = list(store.leases.values())
        auth = store.auth
        self._users = list(auth.users.values())
        self._roles = list(auth.roles.values())
        self._auth_rows = [(layout.AUTH_ENABLED, bytes([auth.is_enabled])), (layout.AUTH_REVISION, auth.revision.to_bytes(8))]

    def prepare(self) -> Steps[None]:
        # The store may have been between two steps of a compaction.
        yield from self._history.remove_compacted(self.compact_revision)
        self._leases = yield from _sort(self._leases, _encode_lease_id)
        self._users = yield from _sort(self._users, lambda user: user.name.encode())
        self._roles = yield from _sort(self._roles, lambda role: role.name.encode())

    def release(self) -> Steps[None]:
        """Free the versions that the store has compacted meanwhile."""
        return self._history.release()

    def key_buckets(self, revision: int) -> Buckets:
        """Return the versions up to `revision`."""
        return {layout.KEYS: lambda: self._encode_versions(revision)}

    def data_buckets(self) -> Buckets:
        """Return the versions, leases, users and roles, which are equal on all servers."""
        return {
            **self.key_buckets(self.revision),
            layout.LEASES: lambda: map(_encode_lease, self._leases),
            layout.AUTH: lambda: self._auth_rows,
            layout.USERS: lambda: map(_encode_user, self._users),
            layout.ROLES: lambda: map(_encode_role, self._roles),
        }

    def file_buckets(self, index: int, term: int, voter_ids: list[int]) -> Buckets:
        """Return all buckets of a snapshot. It has no members and alarms, because a restore creates a new cluster."""
        meta = {
            layout.APPLIED_INDEX: index.to_bytes(8),
            layout.TERM: term.to_bytes(8),
            b"confState": json.dumps({"voters": voter_ids, "auto_leave": False}).encode(),
        }
        if self.compact_revision > 0:
            compacted = layout.REVISION.pack(self.compact_revision, b"_", 0)
            meta[layout.SCHEDULED_COMPACTION] = meta[layout.FINISHED_COMPACTION] = compacted
        return {
            **self.data_buckets(),
            **dict.fromkeys((b"alarm", layout.MEMBERS, b"members_removed"), lambda: ()),
            b"cluster": lambda: [(b"clusterVersion", CLUSTER_VERSION.encode())],
            layout.SETTINGS: lambda: sorted(meta.items()),
        }

    def _encode_versions(self, last_revision: int) -> Iterator[Row]:
        revision = position = 0
        for pair in self._history.between(0, last_revision):
            position = position + 1 if pair.mod_revision == revision else 0
            revision = pair.mod_revision
            key = layout.REVISION.pack(revision, b"_", position)
            if pair.version:
                yield key, pair.encoded
            else:
                yield key + layout.DELETION_MARK, m.KeyValue(key=pair.key).SerializeToString()


def hash_buckets(buckets: Buckets) -> Steps[int]:
    """Return the CRC-32 of all names, keys and values. etcd uses CRC-32C, which the standard library does not have."""
    checksum = 0
    for name in sorted(buckets):
        checksum = zlib.crc32(name, checksum)
        for key, value in buckets[name]():
            checksum = zlib.crc32(value, zlib.crc32(key, checksum))
            yield
    return checksum


def _sort[T](items: list[T], key: Callable[[T], bytes]) -> Steps[list[T]]:
    result = []
    for item in (yield from sort_in_steps(items, key)):
        result.append(item)
        yield
    return result


def _encode_lease_id(lease: Lease) -> bytes:
    return lease.id.to_bytes(8, signed=True)


def _encode_lease(lease: Lease) -> Row:
    return _encode_lease_id(lease), m.Lease(id=lease.id, ttl=lease.ttl, remaining_ttl=lease.remaining).SerializeToString()


def _encode_user(user: User) -> Row:
    options = m.UserOptions(no_password=user.no_password)
    message = m.User(name=user.name, password_hash=user.password_hash, roles=user.roles, options=options)
    return user.name.encode(), message.SerializeToString()


def _encode_role(role: Role) -> Row:
    permissions = [m.Permission(kind=each.kind, key=each.key, range_end=each.range_end) for each in role.permissions]
    return role.name.encode(), m.Role(name=role.name, permissions=permissions).SerializeToString()
