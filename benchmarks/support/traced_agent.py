"""Agent that records the long callbacks of its event loop. `loop_callbacks` starts it.

    CALLBACK_TRACE=FILE [CALLBACK_STACKS=1] python -m benchmarks.support.traced_agent agent ...

The agent runs on asyncio's event loop instead of uvloop, because only that one can be observed from Python. Like uvloop, it
accepts one connection in each iteration. Each callback that takes more than `MIN_SECONDS` of CPU time becomes one line of
JSON in FILE. With CALLBACK_STACKS, a thread samples the stack of the event loop, and the line names the most frequent functions.
This makes all callbacks slower.
"""

import asyncio
import asyncio.selector_events
import contextvars
import gc
import json
import os
import runpy
import sys
import threading
import time
from collections import Counter
from collections.abc import Coroutine
from pathlib import Path
from types import FrameType
from typing import Any, Final

import uvloop
from tests.framework.paths import ROOT

from discovery.__main__ import main
from discovery.daemon.children.supervisor import Supervisor
from discovery.http.connection.connection import Answer
from discovery.http.request.http_request import HttpRequest
from discovery.http.server import HttpServer

MIN_SECONDS: Final = 0.005
_SAMPLE_PAUSE: Final = 0.003
_SAMPLED_FRAMES: Final = 3
_LONG_COLLECTION: Final = 0.02
_SOURCE: Final = f"{os.sep}discovery{os.sep}"
_RANGE_PROCESS: Final = "discovery.features.ranges.process"
_request: Final[contextvars.ContextVar[str]] = contextvars.ContextVar("request", default="")


class CallbackTrace:
    """Writes the long callbacks to `path`."""

    def __init__(self, path: Path, *, with_stacks: bool) -> None:
        self._file = path.open("a", buffering=1)
        self._samples: Counter[str] = Counter()
        self._collection = 0.0
        """Seconds of garbage collection in the current callback."""
        self._collection_start = 0.0
        self._overhead = 0.0
        """Seconds that this trace itself took in the current callback."""
        self._visited = ""
        """Most frequent types that a long collection has visited."""
        self._with_stacks = with_stacks
        self._loop_thread = threading.get_ident()
        if with_stacks:
            threading.Thread(target=self._sample, daemon=True).start()

    def install(self) -> None:
        """Measure all callbacks of asyncio's event loops from now on."""
        run, clock = asyncio.Handle._run, time.thread_time

        def on_collection(phase: str, _details: dict[str, int]) -> None:
            if phase == "start":
                self._collection_start = clock()
                return
            ended = clock()
            self._collection += ended - self._collection_start
            if self._with_stacks and ended - self._collection_start > _LONG_COLLECTION:
                visited = Counter(type(each).__name__ for each in gc.get_objects())
                self._visited = ", ".join(f"{count} {name}" for name, count in visited.most_common(_SAMPLED_FRAMES))
                self._overhead += clock() - ended

        gc.callbacks.append(on_collection)

        # `Any`, because the callback and the context of a handle have no public names.
        def traced_run(handle: Any) -> None:
            self._collection, self._overhead, self._visited = 0.0, 0.0, ""
            callback, started = handle._callback, clock()
            run(handle)
            seconds = clock() - started - self._overhead
            if seconds >= MIN_SECONDS:
                self._write(handle, callback, seconds)
            if self._samples:
                self._samples.clear()

        handle_class: Any = asyncio.Handle
        handle_class._run = traced_run

    def _write(self, handle: Any, callback: Any, seconds: float) -> None:
        # The thread may add a sample at any time.
        samples = sorted(((count, where) for where, count in dict(self._samples).items()), reverse=True)
        record = {
            "time": time.time(),
            "seconds": seconds,
            "request": handle._context.get(_request) or "",
            "callback": ("range process: " if "CALLBACK_RANGES" in os.environ else "") + _describe(callback),
            "garbage_collection": round(self._collection * 1000),
            "stack": [self._visited, *(where for _, where in samples[:_SAMPLED_FRAMES])],
        }
        self._file.write(json.dumps(record) + "\n")

    def _sample(self) -> None:
        while True:
            time.sleep(_SAMPLE_PAUSE)
            frame = sys._current_frames().get(self._loop_thread)
            self._samples[_describe_stack(frame)] += 1


def _describe(callback: Any) -> str:
    """Return the name of a callback, or of the coroutine of a task."""
    owner = getattr(callback, "__self__", None)
    if isinstance(owner, asyncio.Task):
        return getattr(owner.get_coro(), "__qualname__", "task")
    return getattr(callback, "__qualname__", type(callback).__name__)


def _describe_stack(frame: FrameType | None) -> str:
    """Return the innermost functions of this project."""
    names: list[str] = []
    while frame is not None and len(names) < _SAMPLED_FRAMES:
        code = frame.f_code
        if _SOURCE in code.co_filename:
            names.append(f"{Path(code.co_filename).stem}.{code.co_name}:{frame.f_lineno}")
        frame = frame.f_back
    return " < ".join(names)


def _label_requests() -> None:
    """Store the request in the context of its task, which all callbacks of the task share."""
    respond = HttpServer._respond

    def labelled_respond(server: HttpServer, request: HttpRequest) -> Answer | None:
        _request.set(f"{request.method} {request.target[:80]}")
        return respond(server, request)

    server_class: Any = HttpServer
    server_class._respond = labelled_respond


def _accept_singly() -> None:
    """Let listeners accept one connection in each iteration, and not all that wait."""
    loop_class: Any = asyncio.selector_events.BaseSelectorEventLoop
    accept = loop_class._accept_connection

    def accept_one(
        loop: Any, create_protocol: Any, sock: Any, context: Any, server: Any, _backlog: int, *timeouts: float
    ) -> None:
        accept(loop, create_protocol, sock, context, server, 1, *timeouts)

    loop_class._accept_connection = accept_one


def _free_closed_transports() -> None:
    """Let reference counts free closed transports, as with uvloop. Those of asyncio refer to one of their own methods."""
    selector_events: Any = asyncio.selector_events
    transport_class = selector_events._SelectorSocketTransport
    close = transport_class._call_connection_lost

    def close_and_free(transport: Any, error: BaseException | None) -> None:
        close(transport, error)
        transport._read_ready_cb = None

    transport_class._call_connection_lost = close_and_free


def _run_on_asyncio[T](work: Coroutine[Any, Any, T], **_: Any) -> T:
    trace = CallbackTrace(Path(os.environ["CALLBACK_TRACE"]), with_stacks="CALLBACK_STACKS" in os.environ)
    trace.install()
    _label_requests()
    _accept_singly()
    _free_closed_transports()
    return asyncio.run(work)


def _trace_range_processes() -> None:
    """Let the agent start this module in place of its range processes. They write to the same file."""
    create = Supervisor.__init__

    def create_traced(supervisor: Supervisor, *arguments: Any) -> None:
        create(supervisor, *arguments)
        if supervisor._module == _RANGE_PROCESS:
            supervisor._module = __spec__.name
            supervisor._environment = {**os.environ, "PYTHONPATH": str(ROOT), "CALLBACK_RANGES": "1"}

    supervisor_class: Any = Supervisor
    supervisor_class.__init__ = create_traced


if __name__ == "__main__":
    loop_module: Any = uvloop
    loop_module.run = _run_on_asyncio
    if "CALLBACK_RANGES" in os.environ:
        runpy.run_module(_RANGE_PROCESS, run_name="__main__")
    else:
        _trace_range_processes()
        sys.exit(main())
