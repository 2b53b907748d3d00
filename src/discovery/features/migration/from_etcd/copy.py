"""Copy of etcd's state in the new cluster: first a snapshot with its history, then the changes, and last the leases."""

import heapq
import secrets
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, TypeVar

from discovery.cli.errors import CommandError
from discovery.features.etcd.files.database import Database
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.imports import encode_auth
from discovery.features.etcd.state.pairs import describe_version
from discovery.features.migration.takeover.temporary_file import store_temporarily

from .changes import ChangeFeed
from .client import EtcdClient
from .new_server import EtcdReplacement
from .plan import Plan

T = TypeVar("T")

_BATCH_BYTES: Final = 256 * 1024
_VERSION_BYTES: Final = 128
"""What a version counts towards a batch besides its key and value."""
_LEASES_PER_BATCH: Final = 4096
_REREAD_LEASES: Final = 500
"""Number of the leases whose times are read again while writes pause. Those that expire first are chosen."""
_RECONNECT_SECONDS: Final = 5
"""Addition to the remaining time of each lease, in which its client finds the new servers."""


@contextmanager
def download_database(etcd: EtcdClient, data_dir: str) -> Iterator[Database]:
    """Yield a new snapshot. Raises `RequestError`, `CommandError`, and `InvalidRequest` if it is damaged."""
    with store_temporarily(etcd.download_snapshot(), data_dir) as file:
        yield Database(file)


class LeaseTimes:
    """Granted and remaining seconds of etcd's leases, by id."""

    def __init__(self) -> None:
        self._times: dict[int, tuple[int, int]] = {}
        self._term = 0

    def read_all(self, etcd: EtcdClient) -> None:
        leases = list(etcd.read_leases(etcd.list_leases()))
        self._times = {lease.ID: (lease.grantedTTL, lease.TTL) for lease in leases}
        self._term = max((lease.header.raft_term for lease in leases), default=0)

    def update(self, etcd: EtcdClient) -> None:
        """Notice new, ended and renewed leases. The time since the earlier reading does not count against a lease."""
        existing = etcd.list_leases()
        times = {each: self._times[each] for each in existing if each in self._times}
        oldest = heapq.nsmallest(_REREAD_LEASES, times, key=lambda each: times[each][1])
        for lease in etcd.read_leases([*(each for each in existing if each not in times), *oldest]):
            ttl, left = times.get(lease.ID, (0, 0))
            self._term = self._term or lease.header.raft_term
            # A leader that stops hands over first, and its successor gives all leases their full time.
            if ttl != lease.grantedTTL or (left < lease.TTL and lease.header.raft_term == self._term):
                times[lease.ID] = (lease.grantedTTL, lease.TTL)
        self._times = times

    def encode(self) -> Iterator[o.ImportLeases]:
        leases = [(each, ttl, min(max(0, left), ttl) + _RECONNECT_SECONDS) for each, (ttl, left) in self._times.items()]
        for start in range(0, len(leases) + 1, _LEASES_PER_BATCH):
            yield o.ImportLeases(leases[start : start + _LEASES_PER_BATCH], is_last=start + _LEASES_PER_BATCH > len(leases))


class Copy:
    """Work of the coordinator. Methods raise the errors in `steps.FAILURES`."""

    def __init__(self, plan: Plan, etcd: EtcdClient, server: EtcdReplacement) -> None:
        self._plan = plan
        self._etcd = etcd
        self._server = server
        self.revision = self.retry(etcd.read_revision)
        """Revision of etcd up to which all changes were copied."""
        self.auth_state = (False, 0)
        """Result of `EtcdClient.read_auth_state` from before the copy of the users."""
        self.leases = LeaseTimes()
        self.changes = ChangeFeed(etcd.access, self.revision)

    def retry(self, read: Callable[[], T]) -> T:
        """Repeat calls of etcd until they succeed. They fail while it elects a leader."""
        results: list[T] = []

        def attempt() -> bool:
            results.append(read())
            return True

        self._server.wait_until(attempt, "a response of etcd")
        return results[0]

    def copy_snapshot(self) -> None:
        with self._download() as database:
            if database.revision < self.revision:
                raise CommandError(f"etcd's snapshot has revision {database.revision}, expected {self.revision}: try again")
            self._write_versions(map(describe_version, database.read_versions()))
            self._server.write(o.ImportSummary(database.revision, database.compact_revision, self._plan.cluster_id))
            self.revision = database.revision

    def update_users(self) -> None:
        """Copy the users and roles again if they have changed. Only a snapshot has the hashes of their passwords."""
        while self.retry(self._etcd.read_auth_state) != self.auth_state:
            with self._download():
                pass

    @contextmanager
    def _download(self) -> Iterator[Database]:
        """Yield a snapshot, after copying its users and roles."""
        self.auth_state = self.retry(self._etcd.read_auth_state)
        with download_database(self._etcd, self._plan.options.data_dir) as database:
            self._server.write(encode_auth(database.read_store().auth, secrets.token_bytes(32)))
            yield database

    def copy_changes(self) -> None:
        """Copy all that etcd has acknowledged so far, except the leases."""
        revision = self.retry(self._etcd.read_revision)
        self._server.wait_until(lambda: self.changes.has_reached(revision), f"etcd's changes up to revision {revision}")
        self._write_versions(self.changes.take(self.revision + 1, revision))
        self.revision = revision

    def start_leases(self) -> None:
        for operation in self.leases.encode():
            self._server.write(operation)

    def _write_versions(self, versions: Iterable[o.Version]) -> None:
        batch: list[o.Version] = []
        size = 0
        for version in versions:
            batch.append(version)
            size += len(version.key) + len(version.value) + _VERSION_BYTES
            if size >= _BATCH_BYTES:
                self._server.write(o.ImportVersions(batch))
                batch, size = [], 0
        if batch:
            self._server.write(o.ImportVersions(batch))
