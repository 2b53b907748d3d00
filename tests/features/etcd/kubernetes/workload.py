"""Clients of the API server that run during the whole test, and record what they see."""

import contextlib
import itertools
import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import httpx

from tests.framework.waiting import until

from .hosts import TIMEOUT_SECONDS

CONFIG_MAPS = "/api/v1/namespaces/load/configmaps"
EVENTS = "/api/v1/namespaces/load/events"
_DATA = {"content": "x" * 2000}

Versions = dict[str, int]
"""Resource version of each object, by name."""


def read_version(item: Any) -> int:
    return int(item["metadata"]["resourceVersion"])


def list_versions(client: httpx.Client, path: str, **query: str) -> tuple[Versions, int]:
    """Return the objects at a path, and the version of their list. Wait while the API server fills its cache."""
    only_metadata = {"Accept": "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"}

    def read_page() -> Any:
        response = client.get(path, params=query, headers=only_metadata)
        return response.is_success and response.json()

    page = until(read_page, f"the list of {path}", TIMEOUT_SECONDS)
    return {item["metadata"]["name"]: read_version(item) for item in page["items"] or ()}, read_version(page)


class Writer:
    """Writer of ConfigMaps and Events. It never repeats a request."""

    def __init__(self, client: httpx.Client) -> None:
        self._client = client
        self._numbers = itertools.count()
        self.stored: Versions = {}
        """ConfigMaps whose last write was acknowledged."""
        self.versions: list[int] = []
        """Versions of the ConfigMaps that `write_round` has created or changed."""
        self.uncertain = {"kube-root-ca.crt"}
        """ConfigMaps whose last write has failed and may still have taken effect, and the one that a controller writes."""
        self.events: dict[str, float] = {}
        """Acknowledged Events, with the time before their request."""
        self.rounds = 0
        self.longest_pause_seconds = 0.0
        self._acknowledged_at = 0.0

    def fill(self, count: int) -> None:
        def create(name: str) -> None:
            response = self._client.post(CONFIG_MAPS, json={"metadata": {"name": name}, "data": _DATA})
            self.stored[name] = read_version(response.raise_for_status().json())

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(create, (f"old-{number}" for number in range(count))))

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        self._acknowledged_at, self.longest_pause_seconds = time.monotonic(), 0.0
        with _repeating(self.write_round, 0.1, waits_for_end=True):
            yield

    def write_round(self) -> None:
        """Create a ConfigMap and an Event, and change or delete one of the first ConfigMaps."""
        number = next(self._numbers)
        new, old = f"new-{number}", f"old-{number}"
        self._write(new, "POST", CONFIG_MAPS, {"metadata": {"name": new}, "data": _DATA})
        if old in self.stored and number % 2:
            self._write(old, "DELETE", f"{CONFIG_MAPS}/{old}", {})
        elif old in self.stored:
            self._write(old, "PUT", f"{CONFIG_MAPS}/{old}", {"metadata": {"name": old}, "data": {"content": "changed"}})
        started = time.monotonic()
        if self._send("POST", EVENTS, {"metadata": {"name": new}, "involvedObject": {"namespace": "load"}}):
            self.events[new] = started
            self.rounds += 1

    def _write(self, name: str, method: str, path: str, body: object) -> None:
        self.stored.pop(name, None)
        result = self._send(method, path, body)
        if result is None:
            self.uncertain.add(name)
        elif method != "DELETE":
            self.stored[name] = read_version(result)
            self.versions.append(self.stored[name])

    def _send(self, method: str, path: str, body: object) -> Any:
        """Return the response, or None if the API server could not reach its storage."""
        try:
            response = self._client.request(method, path, json=body)
        except httpx.TransportError:
            return None
        if response.is_server_error or response.status_code == httpx.codes.TOO_MANY_REQUESTS:
            return None
        now = time.monotonic()
        self.longest_pause_seconds, self._acknowledged_at = max(self.longest_pause_seconds, now - self._acknowledged_at), now
        return response.raise_for_status().json()


class Change(NamedTuple):
    kind: str
    name: str
    version: int
    received_at: float


class Watcher:
    """Copy of the objects at a path. Like an informer, it resumes a watch that ends, and lists again after status 410."""

    def __init__(self, client: httpx.Client, path: str) -> None:
        self._client, self._path = client, path
        self.objects, self._version = list_versions(client, path)
        self._is_expired = False
        self.changes: list[Change] = []
        self.gaps: list[range] = []
        """Versions that a new list has skipped."""

    def watching(self) -> contextlib.AbstractContextManager[None]:
        """Watch in a thread, which ends with the API server."""
        return _repeating(self._watch, 0.2, waits_for_end=False)

    def list_added(self) -> set[str]:
        return {change.name for change in self.changes if change.kind == "ADDED"}

    def _watch(self) -> None:
        # The API server fails while its storage is down.
        with contextlib.suppress(httpx.HTTPError):
            if self._is_expired:
                self.objects, version = list_versions(self._client, self._path)
                self.gaps.append(range(self._version + 1, version + 1))
                self._version, self._is_expired = version, False
            query = {"watch": "1", "resourceVersion": str(self._version)}
            with self._client.stream("GET", self._path, params=query, timeout=None) as response:
                self._is_expired = response.status_code == httpx.codes.GONE
                for line in response.raise_for_status().iter_lines():
                    event = json.loads(line)
                    self._record(event["type"], event["object"])

    def _record(self, kind: str, item: Any) -> None:
        if kind == "ERROR":
            self._is_expired = item["code"] == httpx.codes.GONE
            return
        name, self._version = item["metadata"]["name"], read_version(item)
        self.changes.append(Change(kind, name, self._version, time.monotonic()))
        if kind == "DELETED":
            self.objects.pop(name, None)
        else:
            self.objects[name] = self._version


@contextlib.contextmanager
def _repeating(action: Callable[[], None], pause_seconds: float, *, waits_for_end: bool) -> Iterator[None]:
    """Repeat an action in a thread until the block ends. Raise its exception then."""
    stopped = threading.Event()
    errors: list[Exception] = []

    def repeat() -> None:
        try:
            while not stopped.wait(pause_seconds):
                action()
        except Exception as error:
            errors.append(error)

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        if waits_for_end:
            thread.join()
        if errors:
            raise errors[0]
