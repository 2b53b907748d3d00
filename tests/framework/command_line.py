"""Helpers that run the program as a process, and a fake agent that records requests and returns prepared responses."""

import contextlib
import http.server
import io
import json
import os
import re
import socketserver
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from discovery.__main__ import main
from tests.framework.agents import current_back_end

PROGRAM = (sys.executable, "-m", "discovery")
TIMEOUT_SECONDS = 30.0
PROGRESS_LINE = re.compile(r"^[\w ]+\.\.\.[\w ,]* \(\d+s\)\n", re.MULTILINE)
"""Results omit these lines, because they depend on the speed of the machine."""


class Result(NamedTuple):
    code: int
    out: str
    err: str


def environment(address: str = "", variables: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return the environment of this process without the variables that configure a command."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("CONSUL_")}
    return {**inherited, **({"CONSUL_HTTP_ADDR": address} if address else {}), **(variables or {})}


def start(
    *arguments: str, address: str = "", variables: Mapping[str, str] | None = None, directory: Path | None = None
) -> subprocess.Popen[str]:
    """Start a command without waiting for it."""
    return subprocess.Popen(
        [*PROGRAM, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        cwd=directory,
        env=environment(address, variables),
        # If a process group with a suspended member is orphaned, the kernel sends SIGHUP and SIGCONT to all its members.
        start_new_session=True,
    )


def run(
    *arguments: str,
    address: str = "",
    stdin: str = "",
    variables: Mapping[str, str] | None = None,
    directory: Path | None = None,
) -> Result:
    """Run a command as a process. While the agents use virtual time, run it in this process."""
    if current_back_end().is_virtual:
        # The agents must run while a command pauses between two requests. Threads of earlier tests keep their own time.
        others = set(threading.enumerate()) - {threading.current_thread()}
        previous, virtual = time.sleep, current_back_end().sleep

        def sleep(seconds: float) -> None:
            (previous if threading.current_thread() in others else virtual)(seconds)

        with patch.object(time, "sleep", sleep):
            return run_in_process(*arguments, address=address, stdin=stdin, variables=variables, directory=directory)
    process = start(*arguments, address=address, variables=variables, directory=directory)
    out, err = process.communicate(stdin, TIMEOUT_SECONDS)
    return Result(process.returncode, out, PROGRESS_LINE.sub("", err))


def run_in_process(
    *arguments: str,
    address: str = "",
    stdin: str | io.TextIOBase = "",
    variables: Mapping[str, str] | None = None,
    directory: Path | None = None,
) -> Result:
    """Run a command in this process, which is much faster if a test needs many."""
    out, err = (io.TextIOWrapper(io.BytesIO(), encoding="utf-8") for _ in range(2))
    if isinstance(stdin, str):
        stdin = io.TextIOWrapper(io.BytesIO(stdin.encode()), encoding="utf-8")
    with (
        patch.dict(os.environ, environment(address, variables), clear=True),
        contextlib.chdir(directory or "."),
        patch.object(sys, "stdin", stdin),
        contextlib.redirect_stdout(out),
        contextlib.redirect_stderr(err),
    ):
        code = main(arguments)
    texts = []
    for stream in (out, err):
        stream.flush()
        stream.seek(0)
        texts.append(stream.read())
    return Result(code, texts[0], PROGRESS_LINE.sub("", texts[1]))


class ReceivedRequest(NamedTuple):
    line: str
    """Method and target."""
    body: bytes
    headers: Mapping[str, str]


class FakeAgent:
    """HTTP server with prepared `responses` by method and target. Other requests get status 404."""

    def __init__(self, host: str, *, tls: ssl.SSLContext | None = None, socket_path: Path | None = None) -> None:
        self.responses: dict[str, tuple[int, bytes]] = {}
        self.requests: list[ReceivedRequest] = []
        self.blocked_requests: dict[str, threading.Event] = {}
        """Requests whose response waits for an event."""
        if socket_path is not None:
            self._server: socketserver.BaseServer = socketserver.ThreadingUnixStreamServer(
                str(socket_path), self._create_handler()
            )
            self.address = f"unix://{socket_path}"
        else:
            server = http.server.ThreadingHTTPServer((host, 0), self._create_handler())
            if tls is not None:
                server.socket = tls.wrap_socket(server.socket, server_side=True)
            self._server, self.address = server, f"{host}:{server.server_address[1]}"
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()

    def set_response(self, line: str, body: Any, status: int = 200) -> None:
        """Set the response to a request. `body` is bytes, or a value that is encoded as JSON."""
        self.responses[line] = (status, body if isinstance(body, bytes) else json.dumps(body).encode())

    @property
    def request_lines(self) -> list[str]:
        return [request.line for request in self.requests]

    def run(self, *arguments: str, stdin: str = "", directory: Path | None = None) -> Result:
        return run_in_process(*arguments, address=self.address, stdin=stdin, directory=directory)

    def _create_handler(self) -> type[http.server.BaseHTTPRequestHandler]:
        agent = self

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def _handle(self) -> None:
                line = f"{self.command} {self.path}"
                body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
                agent.requests.append(ReceivedRequest(line, body, dict(self.headers)))
                if line in agent.blocked_requests:
                    agent.blocked_requests[line].wait(TIMEOUT_SECONDS)
                status, response = agent.responses.get(line, (404, b"not found"))
                self.send_response(status)
                self.send_header("X-Consul-Index", "7")
                self.send_header("Content-Length", str(len(response)))
                self.end_headers()
                self.wfile.write(response)

            do_GET = do_PUT = do_POST = do_DELETE = _handle

            def log_message(self, format: str, *values: object) -> None:
                """Log nothing, because `requests` contains all requests."""

        return Handler


def read_working_directory() -> dict[str, bytes]:
    return {str(path): path.read_bytes() if path.is_file() else b"" for path in Path().rglob("*")}
