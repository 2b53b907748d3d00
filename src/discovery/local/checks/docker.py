"""Docker checks: they run a command in a container with the API of the Docker engine. The exit code determines the status.

Source: Docker Engine API, "Exec" (create, start, inspect). The output arrives in frames with a header of eight bytes, whose last
four bytes are the length of the frame. An error has its reason in the field `message`. The engine does not end a command when
its client disconnects, and has no call to end one (moby/moby#9098), so a check starts no command while its last one runs.
"""

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final
from urllib.parse import quote, urlsplit

import aiohttp
import msgspec

from discovery.base.identifiers import join_host_port
from discovery.tasks import ThreadPool

from .open_connection import error_text
from .result import NotStarted, Result, Tail, critical, raise_if_exhausted
from .script import result_of_exit_code

_SOCKET: Final = "unix:///var/run/docker.sock"
_SOCKET_FILE_THREAD: Final = ThreadPool("docker-socket", 1)
_TCP_PORT: Final = 2375
_HEADER_BYTES: Final = 8
_MAX_ERROR_BYTES: Final = 1024


class _EngineError(Exception):
    """Response of the engine with the status of an error."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(f"status {status}: {reason}")
        self.status = status


class DockerProbe:
    """Probe that runs `args` in a container. `timeout` is in seconds. The result has the last `limit` bytes of the output."""

    def __init__(self, container: str, args: Sequence[str], timeout: float, limit: int, engine: str = "") -> None:
        """Use the Docker engine at the URL `engine` (`unix://path` or `tcp://host:port`).

        If that is empty, use `DOCKER_HOST` or the default socket.
        """
        self._container = container
        self._args = args
        self._timeout = timeout
        self._limit = limit
        self._engine = engine or os.environ.get("DOCKER_HOST") or _SOCKET
        network, separator, address = self._engine.partition("://")
        self._network, self._address = (network, address) if separator else ("unix", self._engine)
        self._exec_id = ""
        """ID of the last command, until the engine has said that it is not running."""

    async def run(self) -> Result:
        """Run the command. Raises `NotStarted`."""
        if self._network == "unix":
            try:
                # On a hung file system, `connect` would block the event loop while it follows the path.
                async with asyncio.timeout(self._timeout):
                    await _SOCKET_FILE_THREAD.run(os.path.exists, self._address)
            except (TimeoutError, RuntimeError) as error:
                raise NotStarted(f"dial unix {self._address}: {str(error) or 'the file system does not respond'}") from None
        try:
            async with asyncio.timeout(self._timeout), self._session() as session:
                return await self._exec(session)
        except TimeoutError:
            return critical(f"exec in container {self._container}: timed out")
        except (aiohttp.ClientError, OSError, ValueError, _EngineError) as error:
            raise_if_exhausted(error, f"dial {self._network} {self._address}")
            step = "exec" if self._exec_id else "create exec"
            return critical(f"{step} failed for container {self._container}: {self._error_text(error)}")

    def _session(self) -> aiohttp.ClientSession:
        """Raise `ValueError` for an unusable address. Like Consul, use no TLS."""
        if self._network == "unix":
            connector = aiohttp.UnixConnector(self._address)
            return aiohttp.ClientSession("http://docker", connector=connector, raise_for_status=_raise_for_status)
        with suppress(ValueError):
            url = urlsplit(self._engine)
            if url.scheme == "tcp":
                address = join_host_port(url.hostname or "localhost", url.port or _TCP_PORT)
                return aiohttp.ClientSession(f"http://{address}", raise_for_status=_raise_for_status)
        raise ValueError("DOCKER_HOST is invalid, expected unix://PATH or tcp://HOST:PORT")

    async def _exec(self, session: aiohttp.ClientSession) -> Result:
        if self._exec_id and (await self._inspect(session)).get("Running"):
            return critical(f"exec in container {self._container}: timed out, and the command is still running")
        request = {"AttachStdout": True, "AttachStderr": True, "Tty": False, "Cmd": list(self._args)}
        async with session.post(self._create_path, json=request) as response:
            self._exec_id = str((await response.json())["Id"])
        output = Tail(self._limit)
        async with session.post(f"/exec/{self._exec_id}/start", json={"Detach": False, "Tty": False}) as response:
            await _read_frames(response.content, output)
        return result_of_exit_code((await self._inspect(session)).get("ExitCode"), output.captured())

    async def _inspect(self, session: aiohttp.ClientSession) -> dict[str, Any]:
        """Return the state of the last command, which is empty if the engine has forgotten it."""
        state: dict[str, Any] = {}
        try:
            async with session.get(f"/exec/{self._exec_id}/json") as response:
                state = await response.json()
        except _EngineError as error:
            if error.status != 404:
                raise
        if not state.get("Running"):
            self._exec_id = ""
        return state

    @property
    def _create_path(self) -> str:
        return f"/containers/{quote(self._container, safe='')}/exec"

    def _error_text(self, error: Exception) -> str:
        if isinstance(error, aiohttp.ClientConnectorError):
            url = f"http://{quote(self._address, safe=':')}{self._create_path}"
            return f'Post "{url}": dial {self._network} {self._address}: connect: {error_text(error.os_error)}'
        return str(error) or type(error).__name__


async def _raise_for_status(response: aiohttp.ClientResponse) -> None:
    if not response.ok:
        async with response:
            reason = (await response.content.read(_MAX_ERROR_BYTES)).decode(errors="replace").strip()
        with suppress(msgspec.DecodeError, KeyError):
            reason = msgspec.json.decode(reason, type=dict[str, Any])["message"]
        raise _EngineError(response.status, reason or response.reason or "")


async def _read_frames(stream: aiohttp.StreamReader, output: Tail) -> None:
    while True:
        try:
            remaining = int.from_bytes((await stream.readexactly(_HEADER_BYTES))[4:], "big")
        except asyncio.IncompleteReadError:
            return
        while remaining and (data := await stream.read(min(remaining, 65536))):
            output.add(data)
            remaining -= len(data)
