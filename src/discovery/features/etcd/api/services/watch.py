"""The Watch service. Every server serves it from its own store. `etcd.watching` finds the events."""

import asyncio
from collections.abc import Iterator
from typing import Final

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.api.watching.dispatcher import Dispatcher, Subscriber, Watcher
from discovery.features.etcd.api.watching.events import EventOptions, Selection
from discovery.features.etcd.state import errors
from discovery.features.etcd.state.errors import EtcdError
from discovery.features.etcd.state.operations import NO_END
from discovery.tasks import BackgroundTasks, OrderedSet, Pauses, in_batches, runtime, stop_agent_on_failure
from discovery.transport.grpc.calls import Call, Router
from discovery.wire.grpc import GrpcError, Status

from .context import Context, parse
from .encoding import number_field

_STREAM_BYTES: Final = 12_000
"""Memory of the three tasks of a stream."""
_NO_WATCH_ID: Final = -1
_NO_PUT, _NO_DELETE = range(2)
_FRAGMENT: Final = number_field(m.WatchResponse.FRAGMENT_FIELD_NUMBER, True)


class WatchService:
    def __init__(self, context: Context) -> None:
        self.context = context
        self.streams: OrderedSet[WatchStream] = OrderedSet()
        self.dispatcher = Dispatcher(lambda: context.backend.store)
        context.backend.subscribe(self.dispatcher.notify)
        context.tasks.spawn(stop_agent_on_failure(self.dispatcher.run))

    def add_to(self, router: Router) -> None:
        router.add_bidi_stream("/etcdserverpb.Watch/Watch", self._watch)

    async def _watch(self, call: Call) -> None:
        with self.context.admit_stream(call):
            if not self.context.backend.has_caught_up:
                # Otherwise the replay of the log after a restart would appear as new events.
                await self.context.backend.barrier()
            stream = WatchStream(self, call)
            self.streams.add(stream)
            try:
                await stream.run()
            finally:
                self.streams.discard(stream)
                self.context.tasks.spawn(stream.close())


class WatchStream(Subscriber):
    """One call with its watchers."""

    def __init__(self, service: WatchService, call: Call) -> None:
        super().__init__(service.dispatcher)
        self.watchers: dict[int, Watcher] = {}
        self._context = service.context
        self._call = call
        self._tasks = BackgroundTasks()
        self._next_id = 0
        self._size = 0
        self._count(_STREAM_BYTES)
        self._had_events: dict[Watcher, bool] = {}
        """For each watcher with `progress_notify`, whether it got events in the current interval."""
        self._progress_revision = 0
        """Revision that the response to a progress request waits for. 0: no request is pending."""

    async def run(self) -> None:
        """Serve the call until it ends. Watchers continue after the last request, on which the JSON gateway relies."""
        loops = (self._read_requests(), self._replay_history(), self._notify_periodically())
        await asyncio.gather(*(self._tasks.spawn(loop, expected=(EtcdError, GrpcError)) for loop in loops))

    async def close(self) -> None:
        await self._tasks.cancel_all()
        self.dispatcher.listeners.discard(self._answer_progress_request)
        async for watchers in in_batches(list(self.watchers.values())):
            for watcher in watchers:
                # `deliver` may have ended it during a pause.
                if watcher.id in self.watchers:
                    self._remove(watcher)

    def _count(self, change: int) -> None:
        self._size += change
        self._call.hold(self._size)

    def _send(self, revision: int, response: m.WatchResponse) -> None:
        self._call.send(self._context.encode(response, revision))

    # --- Requests -----------------------------------------------------------------------------------------------------

    async def _read_requests(self) -> None:
        pauses = Pauses()
        while (data := await self._call.receive()) is not None:
            request = parse(m.WatchRequest, data)
            revision = self._context.backend.store.revision
            match request.WhichOneof("request_union"):
                case "create_request":
                    self._create(request.create_request, revision)
                case "cancel_request":
                    self._cancel(request.cancel_request.watch_id, revision)
                case "progress_request":
                    self._request_progress(revision)
            # An idle stream must not keep its last request.
            del data, request
            await self.drain()
            await pauses.pause_if_due()

    def _create(self, request: m.WatchCreateRequest, revision: int) -> None:
        options = EventOptions(_NO_PUT not in request.filters, _NO_DELETE not in request.filters, request.prev_kv)
        start = request.start_revision or revision + 1
        watcher = Watcher(self, request.key or b"\0", request.range_end, start, options, request.watch_id, request.fragment)
        if reason := self._find_refusal(watcher):
            self._send(revision, m.WatchResponse(watch_id=_NO_WATCH_ID, created=True, canceled=True, cancel_reason=reason))
            return
        watcher.id = watcher.id or self._choose_id()
        self.watchers[watcher.id] = watcher
        self._count(_estimate_bytes(watcher))
        if request.progress_notify:
            self._had_events[watcher] = False
        self._send(revision, m.WatchResponse(watch_id=watcher.id, created=True))
        self.add(watcher)

    def _find_refusal(self, watcher: Watcher) -> str:
        """Return the `cancel_reason` for a watcher that cannot be created, or an empty text."""
        if watcher.next_revision < 0:
            return errors.COMPACTED.text
        try:
            self._context.check_read(self._call, watcher.key, watcher.range_end)
        except EtcdError as error:
            return _format_reason(error)
        if watcher.range_end not in (b"", NO_END) and watcher.range_end <= watcher.key:
            return "mvcc: watcher range is empty"
        if watcher.id and watcher.id in self.watchers:
            return "mvcc: duplicate watch ID provided on the WatchStream"
        return ""

    def _choose_id(self) -> int:
        while self._next_id in self.watchers:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _cancel(self, watch_id: int, revision: int) -> None:
        if watcher := self.watchers.get(watch_id):
            self._remove(watcher)
            self._send(revision, m.WatchResponse(watch_id=watch_id, canceled=True))
            if revision < self._progress_revision == watcher.next_revision - 1:
                # The pending progress request waited for the start revision of this watcher.
                self._request_progress(revision)

    def _remove(self, watcher: Watcher) -> None:
        self.discard(watcher)
        del self.watchers[watcher.id]
        self._had_events.pop(watcher, None)
        self._count(-_estimate_bytes(watcher))

    # --- Events -------------------------------------------------------------------------------------------------------

    @property
    def is_writable(self) -> bool:
        return self._call.is_writable

    async def drain(self) -> None:
        await self._call.drain()

    def deliver(self, watcher: Watcher, selection: Selection, revision: int) -> None:
        if self._context.backend.store.auth.is_enabled and not self._confirm_permission(watcher):
            return
        head = self._context.header(revision) + number_field(m.WatchResponse.WATCH_ID_FIELD_NUMBER, watcher.id)
        events = selection.encoded
        if watcher.fragment:
            *fragments, events = _split(events, self._context.options.max_request_bytes - len(head + _FRAGMENT))
            for fragment in fragments:
                self._call.send(b"".join((head, _FRAGMENT, *fragment)))
        self._call.send(b"".join((head, *events)))
        if watcher in self._had_events:
            self._had_events[watcher] = True

    def _confirm_permission(self, watcher: Watcher) -> bool:
        """Return whether the caller may still read the watched keys. If not, end the watcher."""
        try:
            self._context.check_read(self._call, watcher.key, watcher.range_end)
        except EtcdError as error:
            self._remove(watcher)
            if error.failure == errors.PERMISSION_DENIED:
                self._send(0, m.WatchResponse(watch_id=watcher.id, canceled=True, cancel_reason=_format_reason(error)))
            else:
                # After this status, clients log in again and resume their watchers.
                self._call.fail(GrpcError(Status.UNAVAILABLE, "the credentials of this stream are outdated; log in again"))
            return False
        return True

    def report_compaction(self, watcher: Watcher, compact_revision: int) -> None:
        self._remove(watcher)
        self._send(0, m.WatchResponse(watch_id=watcher.id, canceled=True, compact_revision=compact_revision))

    async def _replay_history(self) -> None:
        while True:
            await self.has_lagging.wait()
            await self.catch_up()
            self._answer_progress_request()

    # --- Progress -----------------------------------------------------------------------------------------------------
    # Clients resume after the revision of a progress response. So it must be neither above an event that a watcher has yet to
    # receive, nor below what a watcher already has. The latter happens if the client comes from a server that is ahead of this
    # one.

    def _request_progress(self, revision: int) -> None:
        self._progress_revision = revision
        self.dispatcher.listeners.add(self._answer_progress_request)
        self._answer_progress_request()

    def _answer_progress_request(self) -> None:
        """Respond if a request is pending and all watchers are at the same revision."""
        revision = self.dispatcher.revision
        if self.lagging or not 0 < self._progress_revision <= revision:
            return
        self._progress_revision = max((watcher.next_revision - 1 for watcher in self.watchers.values()), default=0)
        if self._progress_revision <= revision:
            self._progress_revision = 0
            self.dispatcher.listeners.discard(self._answer_progress_request)
            self._send(revision, m.WatchResponse(watch_id=_NO_WATCH_ID))

    async def _notify_periodically(self) -> None:
        interval = self._context.options.watch_progress_notify_interval * runtime.current().rng.uniform(1, 1.1)
        while True:
            await asyncio.sleep(interval)
            async for watchers in in_batches(list(self._had_events)):
                await self.drain()
                for watcher in watchers:
                    self._notify_if_idle(watcher)

    def _notify_if_idle(self, watcher: Watcher) -> None:
        revision = self.dispatcher.revision
        if self._had_events.get(watcher):
            self._had_events[watcher] = False
        elif watcher in self.dispatcher.live and watcher.next_revision - 1 <= revision:
            self._send(revision, m.WatchResponse(watch_id=watcher.id))


def _format_reason(error: EtcdError) -> str:
    """Format an error as Go prints a gRPC status. Clients compare this text to decide whether to log in again."""
    return f"rpc error: code = {Status(error.status).name.title().replace('_', '')} desc = {error.text}"


def _estimate_bytes(watcher: Watcher) -> int:
    """Return about the memory of a watcher. The index has a second copy of its keys."""
    return 1024 + 2 * (len(watcher.key) + len(watcher.range_end))


def _split(events: list[bytes], max_bytes: int) -> Iterator[list[bytes]]:
    """Yield parts of at most `max_bytes`. A larger event is a part of its own."""
    start = size = 0
    for position, event in enumerate(events):
        if size and size + len(event) > max_bytes:
            yield events[start:position]
            start = position
            size = 0
        size += len(event)
    yield events[start:]
