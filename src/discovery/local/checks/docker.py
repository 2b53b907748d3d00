"""Docker checks: they run a command in a container with the API of the Docker engine. The exit code determines the status.

Source: Docker Engine API, "Exec" (create, start, inspect). The output arrives in frames with a header of eight bytes, whose last
four bytes are the length of the frame.
"""

import asyncio
import os
from collections.abc import Sequence
from typing import Any, Final
from urllib.parse import quote

import aiohttp

from discovery.tasks import ThreadPool

from .open_connection import error_text
from .result import NotStarted, Result, Tail, critical, raise_if_exhausted
from .script import result_of_exit_code

_SOCKET: Final = "unix:///var/run/docker.sock"
_SOCKET_FILE_THREAD: Final = ThreadPool("docker-socket", 1)
_HEADER_BYTES: Final = 8


class DockerProbe:
    """Probe that runs `args` in a container. `timeout` is in seconds. The result has the last `limit` bytes of the output."""

    def __init__(self, container: str, args: Sequence[str], timeout: float, limit: int, engine: str = "") -> None:
        """Use the Docker engine at the URL `engine` (`unix://path`).

        If that is empty, use `DOCKER_HOST` or the default socket.
        """
        self._container = container
        self._args = args
        self._timeout = timeout
        self._limit = limit
        self._socket = (engine or os.environ.get("DOCKER_HOST") or _SOCKET).removeprefix("unix://")

    async def run(self) -> Result:
        """Run the command. Raises `NotStarted`."""
        try:
            # On a hung file system, `connect` would block the event loop while it follows the path.
            async with asyncio.timeout(self._timeout):
                await _SOCKET_FILE_THREAD.run(os.path.exists, self._socket)
        except (TimeoutError, RuntimeError) as error:
            raise NotStarted(f"dial unix {self._socket}: {str(error) or 'the file system does not respond'}") from None
        try:
            async with asyncio.timeout(self._timeout), self._session() as session:
                return await self._exec(session)
        except TimeoutError:
            return critical(f"exec in container {self._container}: timed out")
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise_if_exhausted(error, f"dial unix {self._socket}")
            return critical(f"create exec failed for container {self._container}: {self._error_text(error)}")

    def _session(self) -> aiohttp.ClientSession:
        return aiohttp.ClientSession("http://docker", connector=aiohttp.UnixConnector(self._socket), raise_for_status=True)

    async def _exec(self, session: aiohttp.ClientSession) -> Result:
        request = {"AttachStdout": True, "AttachStderr": True, "Tty": False, "Cmd": list(self._args)}
        async with session.post(self._create_path, json=request) as response:
            exec_id = str((await response.json())["Id"])
        output = Tail(self._limit)
        async with session.post(f"/exec/{exec_id}/start", json={"Detach": False, "Tty": False}) as response:
            await _read_frames(response.content, output)
        async with session.get(f"/exec/{exec_id}/json") as response:
            state: dict[str, Any] = await response.json()
        return result_of_exit_code(state.get("ExitCode"), output.captured())

    @property
    def _create_path(self) -> str:
        return f"/containers/{quote(self._container, safe='')}/exec"

    def _error_text(self, error: Exception) -> str:
        if isinstance(error, aiohttp.ClientConnectorError):
            url = f"http://{quote(self._socket, safe='')}{self._create_path}"
            return f'Post "{url}": dial unix {self._socket}: connect: {error_text(error.os_error)}'
        return str(error) or type(error).__name__


async def _read_frames(stream: aiohttp.StreamReader, output: Tail) -> None:
    while True:
        try:
            remaining = int.from_bytes((await stream.readexactly(_HEADER_BYTES))[4:], "big")
        except asyncio.IncompleteReadError:
            return
        while remaining and (data := await stream.read(min(remaining, 65536))):
            output.add(data)
            remaining -= len(data)
