"""Real gRPC clients that resolve names at an agent, and the instances that they call."""

import os
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Final

import grpc
from google.protobuf.wrappers_pb2 import StringValue

from tests.framework.paths import ROOT
from tests.framework.waiting import until

from .envoy import Mesh

PROGRAMS: Final = ROOT / "tests/framework/features/mesh/grpc_client"
GRPCIO: Final = (sys.executable, str(PROGRAMS / "main.py"))


def add_instance(mesh: Mesh, service_id: str, **fields: object) -> int:
    """Start and register an instance that replies with its ID, and return its port. `api-v1-a` is an `api` with the tag `v1`.

    The header `delay 5` delays the reply by five seconds. With `fail INTERNAL*2`, the first two attempts of a call fail.
    """
    name, *tags = service_id.split("-")[:2]

    def reply(_: bytes, context: grpc.ServicerContext) -> bytes:
        headers = dict(context.invocation_metadata())
        time.sleep(float(headers.get("delay", 0)))
        status, _, count = headers.get("fail", "OK*0").partition("*")
        if (attempt := int(headers.get("grpc-previous-rpc-attempts", 0)) + 1) <= int(count):
            context.abort(grpc.StatusCode[status], f"attempt {attempt} failed")
        return bytes(StringValue(value=service_id).SerializeToString())

    handler = grpc.method_handlers_generic_handler("test.Instance", {"Name": grpc.unary_unary_rpc_method_handler(reply)})
    server = grpc.server(ThreadPoolExecutor(2), [handler])
    port: int = server.add_insecure_port(f"{mesh.agent.address}:0")
    server.start()
    mesh.callback(server.stop, None)
    mesh.api("PUT", "agent/service/register", {"ID": service_id, "Name": name, "Tags": tags, "Port": port, **fields})
    return port


class GrpcClient:
    """Process with a channel for each name that it has called. `flags` are those of `connect grpc-bootstrap`."""

    def __init__(self, mesh: Mesh, program: Sequence[str], *flags: str) -> None:
        bootstrap = subprocess.check_output(mesh.command(*flags, proxy="grpc-bootstrap"), text=True)
        environment = {name: value for name, value in os.environ.items() if "proxy" not in name.lower()}
        environment |= {"GRPC_XDS_BOOTSTRAP_CONFIG": bootstrap, "GRPC_VERBOSITY": "NONE"}
        self._process = subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment)
        mesh.callback(mesh.enter_context(self._process).kill)
        self._lock = threading.Lock()

    def call(self, name: str, header: str = "") -> str:
        """Return the ID of the instance, or `error` and its text. `header` is a name and a value, with a space between them."""
        assert self._process.stdin
        assert self._process.stdout
        with self._lock:
            print(f"xds:///{name}", header, file=self._process.stdin, flush=True)
            return self._process.stdout.readline().strip()

    def sample(self, name: str, count: int, header: str = "") -> Counter[str]:
        return Counter(self.call(name, header) for _ in range(count))

    def expect(self, name: str, *instances: str, header: str = "") -> None:
        """Wait until the calls reach exactly these instances. `error` stands for all errors."""

        def has_result() -> bool:
            results = self.sample(name, 40, header)
            if {result.partition(" ")[0] for result in results} != set(instances):
                raise ValueError(results)
            return True

        until(has_result, f"calls to {instances}")

    @contextmanager
    def load_without_failures(self, name: str) -> Iterator[None]:
        stop = threading.Event()
        with ThreadPoolExecutor() as threads:
            results = threads.submit(lambda: {self.call(name) for _ in iter(lambda: stop.wait(0.002), True)})
            try:
                yield
            finally:
                stop.set()
            assert results.result()
            assert all(result.startswith(f"{name}-") for result in results.result()), results.result()
