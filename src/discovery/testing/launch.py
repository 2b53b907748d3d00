"""Start and stop of a test agent."""

import errno
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, Any, Final

from .agent import HOST, Agent, ApiError, Ports

_SUPERVISOR: Final = Path(__file__).with_name("supervisor.py")
_DEFAULTS: Final = {"bind_addr": HOST, "client_addr": HOST, "leave_on_terminate": False}
_POLL_SECONDS: Final = 0.01
_PROBE_SECONDS: Final = 2.0
_START_ATTEMPTS: Final = 3


class StartFailed(Exception):
    """Error for an agent that has exited during its start, or was not ready in time. The text includes the agent's output."""


@contextmanager
def run_agent(config: Mapping[str, Any] | None = None, *, timeout_seconds: float = 60.0) -> Iterator[Agent]:
    """Run an agent in development mode for the duration of a `with` block. Raises `StartFailed`.

    `config` has the keys of a JSON configuration file. The block begins when the agent is in the catalog.
    """
    for attempt in range(1, _START_ATTEMPTS + 1):
        with ExitStack() as cleanup:
            try:
                agent = _start(config or {}, cleanup, timeout_seconds)
            except StartFailed as error:
                # Only TCP ports can be reserved. An unrelated UDP socket may have the same number.
                if attempt < _START_ATTEMPTS and os.strerror(errno.EADDRINUSE) in str(error):
                    continue
                raise
            yield agent
            return


def _start(config: Mapping[str, Any], cleanup: ExitStack, timeout_seconds: float) -> Agent:
    reserved = {name: cleanup.enter_context(_reserve_port()) for name in Ports._fields}
    ports = {"grpc": -1, "grpc_tls": -1, **reserved, **config.get("ports", {})}
    config = {**_DEFAULTS, "node_name": f"test-{ports['http']}", **config, "ports": ports}
    tokens = config.get("acl", {}).get("tokens", {})
    token = tokens.get("initial_management") or tokens.get("master", "")
    log = cleanup.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
    process = cleanup.enter_context(_run_process(config, log))
    agent = Agent(Ports(*(ports[name] for name in Ports._fields)), config["node_name"], token, log)
    has_acls = bool(config.get("acl", {}).get("enabled"))
    _wait_until_ready(agent, process, timeout_seconds, has_acls=has_acls)
    return agent


@contextmanager
def _reserve_port() -> Iterator[int]:
    """Reserve a free TCP port by binding a socket to it, so that the system does not hand it out again.

    The agent can still listen on the port, because this socket has `SO_REUSEADDR` and never listens. The socket binds the
    wildcard address, because on BSD systems the agent's bind would fail if both sockets had the same address.
    """
    with socket.socket() as reservation:
        reservation.bind(("", 0))
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        yield reservation.getsockname()[1]


@contextmanager
def _run_process(config: Mapping[str, Any], log: IO[bytes]) -> Iterator[subprocess.Popen[bytes]]:
    """Run the agent under a supervisor process.

    The supervisor has its own session, so that it survives signals to the test's process group.
    """
    with tempfile.TemporaryDirectory(prefix="discovery-test-") as directory:
        file = Path(directory, "agent.json")
        file.write_text(json.dumps(config, default=os.fspath))
        supervisor = [sys.executable, "-I", "-S", str(_SUPERVISOR), str(os.getpid()), directory]
        # -P: modules in the working directory of the tests must not replace those of the agent.
        agent = [sys.executable, "-P", "-m", "discovery", "agent", "-dev", f"-config-file={file}"]
        process = subprocess.Popen(
            [*supervisor, *agent],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env={**os.environ, "TMPDIR": directory},
            start_new_session=True,
        )
        try:
            yield process
        finally:
            process.terminate()
            process.wait()


def _is_ready(agent: Agent, *, has_acls: bool) -> bool:
    """Return whether the catalog has the agent's node and its services.

    With ACLs, the services are not checked, because their registration may be rejected. With ACLs and no token, the node may be
    hidden, so a leader is enough.
    """
    get = partial(agent.request, "GET", timeout_seconds=_PROBE_SECONDS)
    if has_acls and not agent.token:
        return bool(get("/v1/status/leader"))
    checks = {check["CheckID"] for check in get(f"/v1/health/node/{agent.node_name}")}
    if "serfHealth" not in checks:
        return False
    return has_acls or set(get("/v1/agent/services")) <= set(get(f"/v1/catalog/node/{agent.node_name}")["Services"])


def _wait_until_ready(agent: Agent, process: subprocess.Popen[bytes], timeout_seconds: float, *, has_acls: bool) -> None:
    """Wait until tests can use the agent. Raises `StartFailed`."""
    deadline = time.monotonic() + timeout_seconds
    while time.monotonic() < deadline:
        # Until the agent is ready, its port is closed, or it does not have a leader or the token.
        with suppress(OSError, ApiError):
            if _is_ready(agent, has_acls=has_acls):
                return
        if process.poll() is not None:
            raise StartFailed(f"the agent exited during its start. Its output:\n{agent.read_log()}")
        time.sleep(_POLL_SECONDS)
    raise StartFailed(f"the agent was not ready within {timeout_seconds:g} seconds. Its output:\n{agent.read_log()}")
