"""No task, thread, timer or check dies unnoticed."""

import ast
import asyncio
import random
import re
import threading
from collections.abc import AsyncIterator, Callable
from functools import cache
from typing import Any, cast

import pytest

from discovery.daemon.monitors import memory_limit
from discovery.local.checks import alias, periodic
from discovery.local.checks.result import Result, passing
from discovery.local.checks.ttl import TtlCheck
from discovery.tasks import BackgroundTasks, keep_running, start_task, stop_agent_on_failure, supervise
from discovery.tasks.runtime import Runtime, use_runtime
from tests.framework.paths import SOURCE

Events = asyncio.Queue[str]


@pytest.fixture
async def events(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Events]:
    """Supervise the loop. The queue gets "counted" for each failure, and "stopped" if the agent has to stop."""
    monkeypatch.setattr("discovery.tasks.supervision.RESTART_SECONDS", 0)
    monkeypatch.setattr(threading, "excepthook", threading.excepthook)
    queue: Events = asyncio.Queue()
    with use_runtime(Runtime()):
        supervise(lambda: queue.put_nowait("counted"), lambda: queue.put_nowait("stopped"))
        yield queue
    asyncio.get_running_loop().set_exception_handler(None)


async def take(queue: asyncio.Queue[Any]) -> Any:
    return await asyncio.wait_for(queue.get(), 20)


def raise_error(*_: object) -> Any:
    raise KeyError("http://user:secret@host/")


async def fail() -> None:
    raise_error()


async def await_cancelled_future() -> None:
    future = asyncio.get_running_loop().create_future()
    future.cancel()
    await future


@pytest.mark.parametrize(
    "start",
    [
        lambda: start_task(fail()),
        lambda: start_task(fail(), expected=(OSError,)),
        lambda: BackgroundTasks().spawn(fail()),
        lambda: asyncio.get_running_loop().call_later(0, raise_error),
        lambda: threading.Thread(target=raise_error).start(),
    ],
    ids=["task", "task that expects another error", "task of a set", "timer", "thread"],
)
async def test_failure_is_counted_each_time_and_logged_once(
    events: Events, caplog: pytest.LogCaptureFixture, start: Callable[[], object]
) -> None:
    started = [start(), start()]
    assert [await take(events) for _ in started] == ["counted", "counted"]
    assert caplog.text.count("internal error") == 1
    assert "in raise_error" in caplog.text


async def test_expected_error_and_cancellation_are_no_failures(events: Events) -> None:
    group = BackgroundTasks()
    group.spawn(keep_running(asyncio.Event().wait))
    group.spawn(stop_agent_on_failure(asyncio.Event().wait))
    for task in (start_task(fail(), expected=(KeyError,)), group.spawn(fail(), expected=(KeyError,))):
        with pytest.raises(KeyError):
            await task
    await group.cancel_all()
    assert events.empty()


async def test_needed_task_is_restarted_until_it_returns(events: Events) -> None:
    runs = iter([fail, await_cancelled_future, lambda: asyncio.sleep(0)])
    await start_task(keep_running(lambda: next(runs)()))
    assert (events.qsize(), list(runs)) == (2, [])


async def test_task_that_cannot_be_repeated_stops_the_agent(events: Events) -> None:
    await start_task(stop_agent_on_failure(fail))
    assert [await take(events), await take(events)] == ["counted", "stopped"]


async def test_memory_is_still_monitored_after_a_failed_reading(events: Events, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_limit, "INTERVAL_SECONDS", 0)
    readings = iter([raise_error, lambda: 0])
    loop = asyncio.get_running_loop()
    memory_limit.MemoryLimitMonitor(loop, lambda: events.put_nowait("exhausted"), lambda: next(readings)()).start()
    assert [await take(events), await take(events)] == ["counted", "exhausted"]


FAILED = ("critical", "The agent could not run the check: KeyError: 'http://host/'")


@pytest.mark.parametrize("part", ["probe", "cancelled probe", "filter", "publish"])
async def test_periodic_check_becomes_critical_and_keeps_running(events: Events, part: str) -> None:
    published: list[tuple[str, str]] = []
    faults = {part}

    def fail_once(name: str) -> None:
        if name in faults:
            faults.clear()
            raise_error()

    class Probe:
        async def run(self) -> Result:
            fail_once("probe")
            if "cancelled probe" in faults:
                faults.clear()
                await await_cancelled_future()
            return passing("ok")

    def select(result: Result) -> Result:
        fail_once("filter")
        return result

    def publish(status: str, output: str) -> None:
        fail_once("publish")
        published.append((status, output))

    check = periodic.Periodic(Probe(), periodic.Schedule(1000, 1000), select, publish, random.Random(1), start_task)
    check.start()
    for _ in range(2):
        await asyncio.wait_for(check.run_now(), 20)
    check.stop()
    failed = ("critical", "The agent could not run the check: CancelledError: ") if part == "cancelled probe" else FAILED
    assert (published, events.qsize()) == ([failed, ("passing", "ok")], 1)


async def test_ttl_check_whose_report_cannot_be_published_becomes_critical(events: Events) -> None:
    published: list[tuple[str, str]] = []
    check = TtlCheck(1000, 100, lambda status, output: raise_error() if output == "bad" else published.append((status, output)))
    check.update("warning", "bad")
    check.stop()
    assert published == [FAILED]


class Broken:
    """Stands for the checks of an agent, or for its delegate."""

    has_service = checks_of = call = raise_error

    def watch(self, *_: object) -> Callable[[], None]:
        return lambda: None


async def test_local_alias_becomes_critical(events: Events) -> None:
    published: asyncio.Queue[tuple[str, str]] = asyncio.Queue()
    check = alias.Alias("alias", "web", lambda *result: published.put_nowait(result), may_read=lambda: True)
    alias.LocalAliases(cast(Any, Broken())).create_runner(check).start()
    assert await take(published) == FAILED


async def test_remote_alias_becomes_critical_and_keeps_running(events: Events) -> None:
    published: asyncio.Queue[tuple[str, str]] = asyncio.Queue()
    aliases = alias.RemoteAliases("dc1", str, cast(Any, Broken()), start_task)
    check = aliases.create_runner(
        alias.Alias("", "web", lambda *result: published.put_nowait(result), may_read=lambda: True), "other", ""
    )
    check.start()
    assert [await take(published), await take(published)] == [FAILED, FAILED]
    check.stop()


@cache
def parse_agent() -> list[tuple[str, ast.Module]]:
    """Return the files of the agent that may start tasks or timers. Commands end with the traceback of a failure."""
    excluded = ("cli/", "features/mesh/proxy/", "testing/", "tasks/")
    files = [path for path in SOURCE.rglob("*.py") if not str(path.relative_to(SOURCE)).startswith(excluded)]
    texts = {str(path.relative_to(SOURCE)): path.read_text() for path in files}
    return [(file, ast.parse(text)) for file, text in texts.items() if re.search("asyncio|loop|task|timer", text)]


def test_agent_starts_tasks_only_through_the_module_tasks() -> None:
    calls = [
        (file, node, ast.unparse(node.func))
        for file, tree in parse_agent()
        for node in ast.walk(tree)
        if isinstance(node, ast.Call)
    ]
    # A `TaskGroup` passes failures on to the task that owns it.
    bare = [
        f"{file}:{call.lineno}"
        for file, call, name in calls
        if name.split(".")[-1] in ("create_task", "ensure_future", "Task", "run_coroutine_threadsafe")
        and name != "group.create_task"
    ]
    assert bare == [], "use start_task or BackgroundTasks.spawn"
    endless = [
        f"{file}:{call.lineno}"
        for file, call, name in calls
        if name.split(".")[-1] in ("spawn", "start_task", "create_task")
        and isinstance(work := call.args[0], ast.Call)
        and ast.unparse(work.func).endswith(("_forever", "_periodically", "_regularly"))
    ]
    assert endless == [], "use keep_running or stop_agent_on_failure"


def test_repeating_timers_set_their_next_time_first() -> None:
    """Otherwise an exception would end them. The timers of a connection affect only that connection."""
    is_first = {
        f"{file}:{method.name}": position == (1 if ast.get_docstring(method) else 0)
        for file, tree in parse_agent()
        if not re.search("connection|transport/|tcp", file)
        for method in ast.walk(tree)
        if isinstance(method, ast.FunctionDef)
        for position, statement in enumerate(method.body)
        if re.search(rf"call_(later|at)\(.*, self\.{method.name}[,)]", ast.unparse(statement))
    }
    assert "gossip/serf.py:_reap" in is_first
    assert [timer for timer in is_first if not is_first[timer]] == []
