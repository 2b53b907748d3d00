"""Changes of etcd's keys, from a watch that runs during the whole migration, so that no compaction can hide any."""

import threading
from collections import deque
from contextlib import closing
from typing import Final

from discovery.api_client.client import RequestError
from discovery.cli.errors import CommandError
from discovery.features.etcd.state.operations import Version

from .client import Access, EtcdClient

_RETRY_SECONDS: Final = 0.1


class ChangeFeed:
    """Thread that collects all versions after `revision`."""

    def __init__(self, access: Access, revision: int) -> None:
        self._revision = revision
        self._versions: deque[Version] = deque()
        self._failure: Exception | None = None
        self._is_closed = threading.Event()
        threading.Thread(target=self._run, args=(EtcdClient(access),), daemon=True).start()

    def close(self) -> None:
        self._is_closed.set()

    def has_reached(self, revision: int) -> bool:
        """Return whether `take` has all versions up to `revision`. Raises `CommandError` and `RequestError`."""
        if self._revision < revision and (failure := self._failure):
            raise failure
        return self._revision >= revision

    def take(self, first: int, last: int) -> list[Version]:
        """Remove the versions up to the revision `last`, and return those from `first` on."""
        taken = []
        while self._versions and self._versions[0].mod_revision <= last:
            taken.append(self._versions.popleft())
        return [version for version in taken if version.mod_revision >= first]

    def _run(self, client: EtcdClient) -> None:
        with closing(client):
            while not self._is_closed.is_set():
                try:
                    self._follow(client)
                except RequestError as error:
                    # This includes the timeout of an idle cluster, which looks like a lost connection.
                    self._failure = error
                except CommandError as error:
                    self._failure = error
                    return
                self._is_closed.wait(_RETRY_SECONDS)

    def _follow(self, client: EtcdClient) -> None:
        for response in client.watch(self._revision + 1):
            if self._is_closed.is_set():
                return
            revision = self._revision
            for pair in (event.kv for event in response.events):
                # Each revision of etcd changes a key.
                if pair.mod_revision > revision + 1:
                    raise CommandError(f"etcd's watch has skipped revision {revision + 1}: run the command again")
                revision = pair.mod_revision
                self._versions.append(Version(pair.key, pair.create_revision, revision, pair.version, pair.value, pair.lease))
            # A response has whole revisions.
            self._revision = revision
            self._failure = None
