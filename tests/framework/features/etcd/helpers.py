"""Clients and servers for the tests of etcd's API. Each server listens on port 2379 of its own loopback address."""

import contextlib
import os
import queue
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from discovery.features.etcd.api.methods import METHODS, Method
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.backend import Backend
from tests.framework.agents import Agent, fresh_address, run_agent
from tests.framework.installed_programs import find
from tests.framework.waiting import TIMEOUT_SECONDS, until

ETCD_PORT = 2379
ALL_KEYS: dict[str, Any] = {"key": b"\0", "range_end": b"\0"}


def etcd_flag(settings: str = "") -> str:
    """Return the flag that enables the API, with further keys of the `etcd` block in HCL."""
    return f"-hcl=etcd {{ enabled = true\n{settings}\n}}"


def run_etcd_agent(directory: Path, settings: str = "", *flags: str) -> contextlib.AbstractContextManager[Agent]:
    """Run a single server that keeps its data across restarts."""
    return run_agent(directory, "single", "-server", "-bootstrap", etcd_flag(settings), *flags)


def require(program: str) -> str:
    """Return the path of a program, or skip the test."""
    return find(program) or pytest.skip(f"{program} is neither in PATH nor in the directory that PEERS names")


def etcdctl_command(address: str, *words: str) -> list[str]:
    """Return the command for the server at an IP address or URL."""
    endpoint = address if "://" in address else f"{address}:{ETCD_PORT}"
    timeouts = (f"--{kind}-timeout={TIMEOUT_SECONDS}s" for kind in ("dial", "command"))
    return [require("etcdctl"), f"--endpoints={endpoint}", *timeouts, *words]


def etcdctl(address: str, *words: str, stdin: str = "", succeeds: bool = True) -> str:
    """Run etcdctl and check its exit status. Return its output, or its errors if it must fail."""
    direct = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    command = etcdctl_command(address, *words)
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=3 * TIMEOUT_SECONDS, env=direct)
    assert (result.returncode == 0) == succeeds, result.stdout + result.stderr
    return result.stdout if succeeds else result.stderr


@contextlib.contextmanager
def run_real_etcd(directory: Path, *flags: str) -> Iterator[str]:
    """Run etcd with its data in `directory/etcd`, and yield its IP address."""
    address = fresh_address()
    client, peer = f"http://{address}:{ETCD_PORT}", f"http://{address}:2380"
    command = [require("etcd"), f"--data-dir={directory / 'etcd'}", f"--initial-cluster=default={peer}"]
    command += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
    command += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}", *flags]
    with (directory / "etcd.log").open("ab") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            until(lambda: urllib.request.urlopen(f"{client}/health", timeout=TIMEOUT_SECONDS).read(), "etcd to be healthy")
            yield address
        finally:
            process.kill()


async def write(backend: Backend, *operations: o.Operation) -> list[o.Result]:
    return await backend.write([o.encode(o.Request(each)) for each in operations])


def find_method(name: str) -> Method:
    return next(method for method in METHODS.values() if method.name == name)


class Stream:
    """Bidirectional call. `responses` is the call object of grpcio."""

    def __init__(self, start: Any, request_type: Any, metadata: Any) -> None:
        self._request_type = request_type
        self._requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self.responses = start(iter(self._requests.get, None), timeout=2 * TIMEOUT_SECONDS, metadata=metadata)
        self.responses.add_callback(self.end_requests)

    def send(self, **fields: Any) -> None:
        self._requests.put(self._request_type(**fields))

    def receive(self) -> Any:
        return next(self.responses)

    def end_requests(self) -> None:
        self._requests.put(None)

    def close(self) -> None:
        self.responses.cancel()


class Client(contextlib.AbstractContextManager):
    """Client on grpcio: `client.call("Put", key=b"a")`. Nested messages may be dictionaries. Errors are `grpc.RpcError`.

    With `credentials`, the client uses TLS.
    """

    def __init__(self, address: str, credentials: Any = None, /, **metadata: str) -> None:
        options = {"grpc.max_receive_message_length": -1, "grpc.use_local_subchannel_pool": 1, "grpc.enable_http_proxy": 0}
        target, settings = f"{address}:{ETCD_PORT}", list(options.items())
        self.channel = (
            grpc.secure_channel(target, credentials, settings) if credentials else grpc.insecure_channel(target, settings)
        )
        self.metadata = metadata

    def __exit__(self, *_: object) -> None:
        self.channel.close()

    def call(self, method: str, /, **fields: Any) -> Any:
        """Return the response, or an iterator for a stream of responses."""
        start, request = self._bind(method)
        return start(request(**fields), timeout=TIMEOUT_SECONDS, metadata=tuple(self.metadata.items()))

    def start(self, method: str, /, **fields: Any) -> Any:
        """Start a unary call, and return its future."""
        start, request = self._bind(method)
        return start.future(request(**fields), timeout=TIMEOUT_SECONDS, metadata=tuple(self.metadata.items()))

    def open(self, method: str) -> Stream:
        """Start `Watch` or `LeaseKeepAlive`."""
        return Stream(*self._bind(method), tuple(self.metadata.items()))

    def _bind(self, name: str) -> tuple[Any, Any]:
        method = find_method(name)
        kind = "_".join("stream" if streams else "unary" for streams in (method.streams_requests, method.streams_responses))
        start = getattr(self.channel, kind)(method.path, method.request.SerializeToString, method.response.FromString)
        return start, method.request


def etcdutl(*words: str | Path) -> str:
    result = subprocess.run([require("etcdutl"), "snapshot", *words], capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    assert result.returncode == 0, result.stderr
    return result.stdout


def read_events(client: Client, first: int, last: int) -> list[Any]:
    watch = client.open("Watch")
    watch.send(create_request={**ALL_KEYS, "start_revision": first})
    events: list[Any] = []
    while not events or events[-1].kv.mod_revision < last:
        events += watch.receive().events
    watch.close()
    return events
