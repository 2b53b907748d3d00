"""Checks that the agent cannot start, because it is out of a resource or a file system hangs."""

import asyncio
import errno
import fcntl
import os
import random
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import psutil
import pytest

from discovery.local.checks import open_connection, program, tls
from discovery.local.checks.http import HttpProbe
from discovery.local.checks.periodic import KEEP_STATUS_SECONDS, Periodic, Schedule
from discovery.local.checks.ports import TcpProbe
from discovery.local.checks.result import NotStarted, Result, passing
from discovery.local.checks.script import OsServiceProbe, ScriptProbe
from discovery.model.definitions import CheckSpec
from discovery.tasks import ThreadPool, processes, resolver
from tests.framework.waiting import wait_until
from tests.unit.local.helpers import now, simulate


def record_results(interval: float, is_exhausted: Callable[[float], bool]) -> list[tuple[float, str, str]]:
    """Return the published results of ten minutes. Times are seconds since the first run."""
    runs: list[float] = []
    published: list[tuple[float, str, str]] = []

    class Probe:
        async def run(self) -> Result:
            runs.append(now())
            if is_exhausted(now() - runs[0]):
                raise NotStarted("too many open files")
            return passing("")

    def publish(status: str, output: str) -> None:
        published.append((now() - runs[0], status, output))

    async def run() -> None:
        Periodic(Probe(), Schedule(interval), lambda result: result, publish, random.Random(0), asyncio.create_task).start()
        await asyncio.sleep(interval + 600)

    simulate(run())
    return published


@pytest.mark.parametrize("interval", [1, 10, 50, 3600])
def test_status_survives_repeated_short_exhaustion(interval: int) -> None:
    assert {status for _, status, _ in record_results(interval, lambda seconds: seconds % 50 < 40)} == {"passing"}


@pytest.mark.parametrize("interval", [1, 10, 50, 3600])
def test_long_exhaustion_makes_check_critical_with_the_cause(interval: int) -> None:
    results = record_results(interval, lambda seconds: seconds < 200)
    assert KEEP_STATUS_SECONDS - 0.1 <= results[0][0] <= KEEP_STATUS_SECONDS + 6
    assert results[0][1:] == ("critical", "The agent could not run the check: too many open files")
    assert next(seconds for seconds, status, _ in results if status == "passing") < 206


@pytest.mark.parametrize("code", [errno.EAGAIN, errno.ENOMEM, errno.EMFILE, errno.ENFILE])
async def test_failed_fork_is_not_a_result(code: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "_execute", Mock(side_effect=OSError(code, os.strerror(code))))
    for probe in (ScriptProbe(["true"], 60, "", 100), OsServiceProbe("web", 60)):
        with pytest.raises(NotStarted, match=os.strerror(code).lower()):
            await probe.run()


@pytest.mark.parametrize("kind", ["tcp", "http"])
@pytest.mark.parametrize("hosts", [("::1", "127.0.0.1"), ("127.0.0.1", "::1")], ids=["IPv6 first", "IPv4 first"])
@pytest.mark.parametrize(
    ("ipv6", "ipv4", "expected"),
    [
        (errno.EADDRNOTAVAIL, errno.EADDRNOTAVAIL, "not started"),
        (errno.ECONNREFUSED, errno.EADDRNOTAVAIL, "not started"),
        # A machine without IPv6.
        (errno.EADDRNOTAVAIL, errno.ECONNREFUSED, "critical"),
        (errno.EADDRNOTAVAIL, 0, "passing"),
    ],
)
async def test_shortage_of_local_ports_is_not_a_result(
    monkeypatch: pytest.MonkeyPatch, kind: str, hosts: tuple[str, str], ipv6: int, ipv4: int, expected: str
) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.read(1000)
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    loop = asyncio.get_running_loop()
    connect = loop.sock_connect

    async def connect_or_fail(sock: socket.socket, address: tuple[str, int]) -> None:
        if code := ipv6 if ":" in address[0] else ipv4:
            raise OSError(code, os.strerror(code))
        await connect(sock, address)

    monkeypatch.setattr(loop, "sock_connect", connect_or_fail)
    monkeypatch.setattr(open_connection, "resolve_host", AsyncMock(return_value=hosts))
    async with await asyncio.start_server(respond, "127.0.0.1") as server:
        address = f"a.test:{server.sockets[0].getsockname()[1]}"
        probe = TcpProbe(address, 60) if kind == "tcp" else HttpProbe(CheckSpec(http=f"http://{address}/"), 60, 100)
        try:
            status = (await probe.run()).status
        except NotStarted:
            status = "not started"
    assert status == expected


async def test_missing_thread_is_not_a_result(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(processes, "_THREADS", ThreadPool("empty", 1))
        patch.setattr(resolver, "_NEW_NAMES", ThreadPool("empty", 1))
        patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))
        for probe in (ScriptProbe(["true"], 60, "", 100), TcpProbe("a.test:1", 60)):
            with pytest.raises(NotStarted, match="can't start new thread"):
                await probe.run()


@contextmanager
def hang_file(path: Path) -> Iterator[None]:
    """Make each attempt to open or execute a file wait, with a lease."""
    with path.open() as file:
        # The default signal for a contested lease would kill this process.
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        yield


def write_script(directory: Path, text: str) -> Path:
    path = directory / "script"
    path.write_text(text)
    path.chmod(0o700)
    return path


async def test_hung_executable_delays_only_its_own_checks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(program, "_MIN_START_TIMEOUT_SECONDS", 0)
    path = write_script(tmp_path, '#!/bin/sh\nexec sleep "$1"')
    earlier = set(psutil.Process().children())
    with hang_file(path):
        runs = [ScriptProbe([str(path), "1000"], 0.2, "", 100).run() for _ in range(200)]
        assert {type(outcome) for outcome in await asyncio.gather(*runs, return_exceptions=True)} == {NotStarted}
        assert await ScriptProbe(["true"], 60, "", 100).run() == ("passing", "")
        abandoned = set(psutil.Process().children()) - earlier
        assert len(abandoned) <= 4
    assert await ScriptProbe([str(path), "0"], 60, "", 100).run() == ("passing", "")
    await wait_until(lambda: not any(child.is_running() for child in abandoned), "the child processes to exit", 60)


async def test_script_without_interpreter_line_runs_in_the_shell(tmp_path: Path) -> None:
    assert await ScriptProbe([str(write_script(tmp_path, "echo $1")), "a"], 60, "", 100).run() == ("passing", "a\n")


async def test_hung_ca_file_delays_only_checks_that_verify(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "ca.pem"
    path.touch()
    monkeypatch.setenv("SSL_CERT_FILE", str(path))
    contexts = tls.TlsContexts()
    with hang_file(path), monkeypatch.context() as patch:
        patch.setattr(tls, "_LOAD_TIMEOUT_SECONDS", 0.1)
        with pytest.raises(NotStarted, match="CA certificates timed out"):
            await contexts.load(CheckSpec())
        assert not (await contexts.load(CheckSpec(tls_skip_verify=True))).check_hostname
    assert (await contexts.load(CheckSpec())).check_hostname
