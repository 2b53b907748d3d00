"""Copy of the Services, EndpointSlices and Nodes of Kubernetes. Only complete lists replace it, so no failure empties it."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, suppress
from typing import Final, Protocol

from discovery.base.backoff import Backoff
from discovery.base.errors import DiscoveryError, RequestFailed
from discovery.tasks import Pauses, runtime
from discovery.telemetry import fields

from .objects import EndpointSlice, Key, Node, Object, Service

_log = logging.getLogger(__package__)

WATCH_SECONDS: Final = 30
"""Time after which the API server ends a watch. That tells a working connection from a silent one."""
_SILENT_SECONDS: Final = WATCH_SECONDS + 10
_LIST_SECONDS: Final = 600.0
"""Time between two lists. A watch can also miss changes because the API server behind it has stopped receiving them."""
_REPEAT_LOG_SECONDS: Final = 300.0

OnEvent = Callable[[str, Object], Awaitable[None]]


class Expired(RequestFailed):
    """The version or the credentials of a watch are too old, which happens in normal operation."""


class Interrupted(RequestFailed):
    """A request was throttled or has lost its connection, so a watch can resume from its last version.

    Any other error may mean that the version is unusable, and calls for new lists. Source: `Reflector` in client-go.
    """


class Api(Protocol):
    """Connection to the API server. Its methods raise `RequestFailed`."""

    async def list_all(self, kind: type[Object]) -> tuple[list[Object], str]:
        """Return the current objects of all namespaces, and their version."""

    async def watch(self, kind: type[Object], version: str, on_start: Callable[[], object], on_event: OnEvent) -> None:
        """Report the changes after `version` with their types, for `WATCH_SECONDS`.

        Call `on_start` when the API server has accepted the watch.
        """


class Outage:
    """Failures in a row of one side. They are logged as `event`, but the same one only every few minutes."""

    def __init__(self, event: str, end: str) -> None:
        self._event = event
        self._end = end
        self._started_at: float | None = None
        self._logged = ("", 0.0)
        self._backoff = Backoff(first_seconds=0.25, max_seconds=5.0)

    @property
    def seconds(self) -> float:
        return 0.0 if self._started_at is None else runtime.monotonic() - self._started_at

    async def report_and_pause(self, error: DiscoveryError) -> None:
        now = runtime.monotonic()
        if self._started_at is None:
            self._started_at = now
        if str(error) != self._logged[0] or now - self._logged[1] >= _REPEAT_LOG_SECONDS:
            self._logged = (str(error), now)
            _log.warning(self._event, extra=fields(error=error))
        await asyncio.sleep(self._backoff.advance(jitter=runtime.current().rng))

    def end(self) -> None:
        if self._started_at is not None:
            _log.info(self._end, extra=fields(after_seconds=round(self.seconds)))
        self._started_at = None
        self._logged = ("", 0.0)
        self._backoff.reset()


class Mirror:
    """Follows the API server, from the first call of `refresh` on."""

    def __init__(self, connect: Callable[[], AbstractAsyncContextManager[Api]], *, with_nodes: bool) -> None:
        self.services: dict[Key, Service] = {}
        self.slices: dict[Key, dict[Key, EndpointSlice]] = {}
        """By the keys of their Service and their own."""
        self.nodes: dict[Key, Node] = {}
        self._changed: set[Key] = set()
        self._have_nodes_changed = False
        self.has_changed = asyncio.Event()
        self.outage = Outage(
            "cannot follow Kubernetes, its services stay in the catalog, will retry", "following Kubernetes again"
        )
        self._connect = connect
        self._objects: dict[type[Object], dict[Key, Object]] = {Service: {}, EndpointSlice: {}}
        if with_nodes:
            self._objects[Node] = {}
        self._versions: dict[type[Object], str] = {}
        """Version of the copy by kind. It is empty while new lists are needed."""
        self._next_list_at = 0.0
        self._wants_list = asyncio.Event()
        self._waiting: list[asyncio.Future[None]] = []

    async def refresh(self) -> None:
        """Wait until the copy is newer than this call."""
        self._waiting.append(done := asyncio.get_running_loop().create_future())
        self._wants_list.set()
        await done

    async def run(self) -> None:
        if not (self.services or self._waiting):
            await self._wants_list.wait()
        while True:
            try:
                async with self._connect() as api:
                    if not self._versions or self._wants_list.is_set() or runtime.monotonic() >= self._next_list_at:
                        await self._list_all(api)
                    await self._watch_all(api)
            except RequestFailed as error:
                await self.outage.report_and_pause(error)

    async def _list_all(self, api: Api) -> None:
        """Replace the copy."""
        self._versions = {}
        self._wants_list.clear()
        served = len(self._waiting)
        lists = {kind: await api.list_all(kind) for kind in self._objects}
        # There is no pause here, so that the copy never has only a part of the lists.
        for kind, (objects, _) in lists.items():
            found = {each.key: each for each in objects}
            for key in found.keys() | self._objects[kind].keys():
                self._put(kind, key, found.get(key))
        for done in self._waiting[:served]:
            if not done.done():
                done.set_result(None)
        del self._waiting[:served]
        self._versions = {kind: version for kind, (_, version) in lists.items()}
        self._next_list_at = runtime.monotonic() + _LIST_SECONDS

    async def _watch_all(self, api: Api) -> None:
        """Apply changes until new lists are needed. Raises `RequestFailed`."""
        started = runtime.monotonic()
        accepted = {kind: asyncio.Event() for kind in self._versions}
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(self._watch(api, kind, event)) for kind, event in accepted.items()]
                tasks.append(group.create_task(self._end_outage(accepted.values())))
                await wait_for(self._wants_list, self._next_list_at - started)
                for task in tasks:
                    task.cancel()
        except* RequestFailed as failures:
            error = failures.exceptions[0]
            if not all(isinstance(each, Interrupted) for each in failures.exceptions):
                self._versions = {}
        else:
            self._versions = {}
            return
        if not isinstance(error, Expired) or runtime.monotonic() - started < 1.0:
            raise error

    async def _end_outage(self, accepted: Iterable[asyncio.Event]) -> None:
        """End an outage when all watches have begun and lasted. A role may allow lists and forbid watches."""
        for event in accepted:
            await event.wait()
        await asyncio.sleep(1.0)
        self.outage.end()

    async def _watch(self, api: Api, kind: type[Object], accepted: asyncio.Event) -> None:
        pauses = Pauses()

        async def apply(event: str, changed: Object) -> None:
            self._versions[kind] = changed.metadata.resource_version
            if event != "BOOKMARK":
                self._put(kind, changed.key, None if event == "DELETED" else changed)
            await pauses.pause_if_due()

        while True:
            started = runtime.monotonic()
            try:
                async with asyncio.timeout(_SILENT_SECONDS):
                    await api.watch(kind, self._versions[kind], accepted.set, apply)
            except TimeoutError:
                raise Interrupted(f"the API server has not ended a watch of {WATCH_SECONDS} seconds") from None
            await asyncio.sleep(started + 1.0 - runtime.monotonic())

    def _put(self, kind: type[Object], key: Key, new: Object | None) -> None:
        """Store an object, or remove it if `new` is None."""
        objects = self._objects[kind]
        if new is not None:
            new.metadata.resource_version = ""
        if (old := objects.get(key)) == new:
            return
        match old:
            case Service():
                del self.services[key]
            case EndpointSlice():
                del self.slices[old.service][key]
                if not self.slices[old.service]:
                    del self.slices[old.service]
            case Node():
                del self.nodes[key]
        match new:
            case Service():
                self.services[key] = new
            case EndpointSlice():
                self.slices.setdefault(new.service, {})[key] = new
            case Node():
                self.nodes[key] = new
        if new is None:
            del objects[key]
        else:
            objects[key] = new
        if kind is Node:
            self._have_nodes_changed = True
        else:
            self._changed.update(each.service if isinstance(each, EndpointSlice) else key for each in (old, new) if each)
        self.has_changed.set()

    def take_changes(self) -> list[Key]:
        """Return the Services whose instances may have changed since the last call."""
        changed = self._changed
        self._changed = set()
        if self._have_nodes_changed:
            changed.update(key for key, service in self.services.items() if service.spec.type == "NodePort")
        self._have_nodes_changed = False
        self.has_changed.clear()
        return sorted(changed)


async def wait_for(event: asyncio.Event, seconds: float) -> bool:
    """Return whether `event` is set within `seconds`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
    return event.is_set()
