"""Copy of etcd's state in the new cluster: first a snapshot with its history, then the changes, and last the leases."""

import secrets
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from discovery.cli.errors import CommandError
from discovery.features.etcd.files.database import Database
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.imports import encode_auth
from discovery.features.etcd.state.pairs import describe_version
from discovery.features.migration.takeover.temporary_file import store_temporarily

from .changes import ChangeFeed
from .client import EtcdClient
from .leases import LeaseTimes
from .new_server import EtcdReplacement
from .plan import Plan

_BATCH_BYTES: Final = 256 * 1024
_VERSION_BYTES: Final = 128
"""What a version counts towards a batch besides its key and value."""


@contextmanager
def download_database(etcd: EtcdClient, data_dir: str) -> Iterator[Database]:
    """Yield a new snapshot. Raises `RequestError`, `CommandError`, and `InvalidRequest` if it is corrupt."""
    with store_temporarily(etcd.download_snapshot(), data_dir) as file:
        yield Database(file)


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

    def retry[T](self, read: Callable[[], T]) -> T:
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

        def download() -> Database:
            # Each attempt may reach another member, which has applied this state only after this call.
            self.auth_state = self._etcd.read_auth_state()
            return cleanup.enter_context(download_database(self._etcd, self._plan.options.data_dir))

        with ExitStack() as cleanup:
            database = self.retry(download)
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
                batch = []
                size = 0
        if batch:
            self._server.write(o.ImportVersions(batch))
