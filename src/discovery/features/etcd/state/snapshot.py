"""The etcd store as rows of two snapshot sections. The rows are encoded here, so that `state` need not know their types.

Section `etcd` has one `_Summary` and the other small rows. Section `etcd_versions` follows, with the oldest version first.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

import msgspec

from . import operations as o
from .auth import Role, User
from .history import History
from .leases import Lease
from .pairs import Pair, convert_version, describe_version
from .store import EtcdStore


class _Summary(o.Record, tag=1, frozen=True):
    revision: o.Natural
    compact_revision: int
    alarms: list[o.Alarm]
    members: list[o.PublishMember]
    announcements: list[o.Announcement]
    cluster_id: o.MemberId = 0


class _LeaseRow(o.Record, tag=2, frozen=True):
    id: o.Int64
    ttl: o.Int64
    granted_at: int
    remaining: o.Natural = 0


class _AuthRow(o.Record, tag=10, frozen=True):
    is_enabled: bool
    revision: o.Natural
    enabled_revision: o.Natural
    token_key: bytes


_Row = _Summary | _LeaseRow | _AuthRow | User | Role
_row_decoder: Final[msgspec.msgpack.Decoder[_Row]] = msgspec.msgpack.Decoder(_Row)
_version_decoder: Final = msgspec.msgpack.Decoder(o.Version)


class Captured(NamedTuple):
    """A function for each section that yields its rows, and the history that the caller releases afterwards."""

    sections: dict[str, Callable[[], Iterable[bytes]]]
    history: History


def capture(store: EtcdStore) -> Captured:
    """Capture the state without copying its versions. Another thread may encode it while the store changes."""
    members = [store.members[member_id] for member_id in sorted(store.members)]
    announcements = list(store.announcements.values())
    summary = _Summary(store.revision, store.compact_revision, sorted(store.alarms), members, announcements, store.cluster_id)
    # All servers have the leases in the order of their grants.
    leases = list(store.leases.values())
    history = store.keyspace.history.copy()
    auth = store.auth
    auth_row = _AuthRow(auth.is_enabled, auth.revision, auth.enabled_revision, auth.token_key)
    auth_rows = [auth_row, *auth.roles.values(), *auth.users.values()]

    def encode_rows() -> Iterator[bytes]:
        yield o.encode(summary)
        yield from map(o.encode, auth_rows)
        for lease in leases:
            yield o.encode(_LeaseRow(lease.id, lease.ttl, lease.granted_at, lease.remaining))

    return Captured(
        {"etcd": encode_rows, "etcd_versions": lambda: map(encode_version, history.between(0, summary.revision))}, history
    )


def enables_auth(rows: Iterable[bytes]) -> bool:
    """Return whether authentication is on according to the verified rows of the section `etcd`."""
    return next((row.is_enabled for row in map(_row_decoder.decode, rows) if type(row) is _AuthRow), False)


def encode_version(pair: Pair) -> bytes:
    return o.encode(describe_version(pair))


class Loader:
    """Loader that fills a new store. Its methods raise `ValueError` or `msgspec.DecodeError` for corrupt rows."""

    def __init__(self, store: EtcdStore) -> None:
        self.store = store
        self._last_revision = 0

    def load_rows(self, rows: list[bytes]) -> None:
        if self._last_revision:
            raise ValueError("this section must precede the versions")
        auth = self.store.auth
        for row in map(_row_decoder.decode, rows):
            match row:
                case _Summary():
                    self._load_summary(row)
                case _LeaseRow():
                    self.store.leases[row.id] = Lease(row.id, row.ttl, row.granted_at, row.remaining)
                case _AuthRow():
                    auth.is_enabled = row.is_enabled
                    auth.revision = row.revision
                    auth.enabled_revision = row.enabled_revision
                    auth.token_key = row.token_key
                case User():
                    auth.users[row.name] = row
                case Role():
                    auth.roles[row.name] = row

    def _load_summary(self, summary: _Summary) -> None:
        if summary.compact_revision > summary.revision:
            raise ValueError(f"compacted revision {summary.compact_revision} is after the current one, {summary.revision}")
        store = self.store
        store.keyspace.revision = summary.revision
        store.keyspace.compact_revision = summary.compact_revision
        store.alarms = set(summary.alarms)
        store.cluster_id = summary.cluster_id
        store.members = {member.member_id: member for member in summary.members}
        store.announcements = {each.member_id: each for each in summary.announcements}

    def load_versions(self, rows: list[bytes]) -> None:
        add = self.store.keyspace.add
        for row in map(self._decode_version, rows):
            add(convert_version(row))

    def check_versions(self, rows: list[bytes]) -> None:
        """Reject the rows that `load_versions` rejects, but do not store them."""
        for row in rows:
            self._decode_version(row)

    def _decode_version(self, encoded: bytes) -> o.Version:
        row = _version_decoder.decode(encoded)
        first = self._last_revision or 1
        last = self.store.revision
        if not first <= row.mod_revision <= last:
            raise ValueError(f"found revision {row.mod_revision}, expected {first} to {last}")
        self._last_revision = row.mod_revision
        return row
