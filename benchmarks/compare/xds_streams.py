"""Measures the xDS streams of sidecars that are only in the catalog, on three servers with TLS and default deny.

The pods are registered as consul-k8s does it: 30 on each node without an agent, ten of each service, each with its own token,
address and connection. Each calls three services, and the service `shared`, whose pods have no streams. The steps are:

1. All streams open at once, and then stay idle.
2. An intention for all destinations changes, and then an instance of `shared`. Each change concerns every stream.
3. The pods of one node are replaced, with new tokens.
4. A follower is killed, and its streams move at once. They receive all their resources again.
5. A policy is written that no token has. Then the servers run a full garbage collection.
6. All streams close at once.

CPU times are the sum over the servers, without what they use when idle. A pause is the longest of any server, and 0 if it
is below 20 ms (`benchmarks/support/timed_agent.py`).
The run fails if there is an election. Consul is not measured, but `--commit` compares with an earlier commit.
"""

import asyncio
import contextlib
import itertools
import os
import resource
import signal
import ssl
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import uvloop
from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest, DeltaDiscoveryResponse
from tests.framework.agents import Agent, Cluster, running
from tests.framework.certificates import Ca
from tests.framework.features.mesh.envoy import ACL, Mesh

from discovery.features.mesh.agent import XDS_PATH
from discovery.features.mesh.xds.messages import ENDPOINTS, LISTENERS, SECRETS, TYPES
from discovery.wire.http2 import frames
from discovery.wire.http2.headers import encode_header

from .comparison import Run, compare, create_parser
from .servers import read_mebibytes, sum_cpu_seconds

PORT = 8503
PODS_PER_NODE, PODS_PER_SERVICE, OWN_UPSTREAMS = 30, 10, 3
SHARED = "shared"
TIMEOUT_SECONDS = 600
SETTLE_SECONDS, IDLE_SECONDS = 2, 3
MAX_HANDSHAKES = 100
"""Number of connections that open at the same time. On a busy machine, this process could not finish more of them in time."""


class Pod:
    """Pod with a client that acknowledges each response. gRPC's own client cannot choose its address, and costs more."""

    def __init__(self, number: int, service: str, upstreams: Sequence[str]) -> None:
        self.number, self.service, self.upstreams = number, service, upstreams
        self.node = f"node-{number // PODS_PER_NODE}-virtual"
        self.address = f"127.100.{number // 250}.{number % 250 + 1}"
        self.id = f"{service}-{number}"
        self.token: dict[str, str] = {}
        self.server: Agent | None = None
        self.resources: dict[str, dict[str, bytes]] = {kind: {} for kind in TYPES}
        self.ended_streams = 0

    def register(self, mesh: Mesh, *, is_transparent: bool) -> None:
        upstreams = [{"DestinationName": name, "LocalBindPort": 9000 + index} for index, name in enumerate(self.upstreams)]
        proxy: dict[str, object] = {"DestinationServiceName": self.service, "DestinationServiceID": self.id}
        proxy |= {"LocalServicePort": 8080} | ({"Mode": "transparent"} if is_transparent else {"Upstreams": upstreams})
        meta = {"pod-name": self.id, "k8s-service-name": self.service, "k8s-namespace": "default", "synthetic-node": "true"}
        node = {"Node": self.node, "Address": "10.0.0.1", "NodeMeta": {"synthetic-node": "true"}}
        for suffix, fields in (
            ("", {"Port": 8080}),
            ("-sidecar-proxy", {"Port": 20000, "Kind": "connect-proxy", "Proxy": proxy}),
        ):
            service = {"ID": self.id + suffix, "Service": self.service + suffix, "Address": self.address, "Meta": meta, **fields}
            check = {"CheckID": self.id + suffix, "Name": "Readiness", "Status": "passing", "ServiceID": self.id + suffix}
            mesh.api("PUT", "catalog/register", {**node, "Service": service, "Check": check})
        self.token = mesh.api("PUT", "acl/token", {"ServiceIdentities": [{"ServiceName": self.service}]})

    def deregister(self, mesh: Mesh) -> None:
        for suffix in ("", "-sidecar-proxy"):
            mesh.api("PUT", "catalog/deregister", {"Node": self.node, "ServiceID": self.id + suffix})
        mesh.api("DELETE", f"acl/token/{self.token['AccessorID']}")

    def is_configured(self) -> bool:
        endpoints = self.resources[ENDPOINTS].keys()
        has_upstreams = {name.partition(".")[0] for name in endpoints}.issuperset(self.upstreams)
        return has_upstreams and len(self.resources[LISTENERS]) > 1 and len(self.resources[SECRETS]) > 1

    def has(self, kind: str, text: str) -> bool:
        return any(text.encode() in data for data in self.resources[kind].values())

    async def follow(self, servers: Sequence[Agent], context: ssl.SSLContext, handshakes: asyncio.Semaphore) -> None:
        """Keep a stream open. When it ends, continue with another running server."""
        choice = self.number
        while True:
            with contextlib.suppress(OSError, EOFError):
                async with handshakes:
                    candidates = [server for server in servers if server.process]
                    self.server = candidates[choice % len(candidates)]
                    reader, writer = await asyncio.open_connection(
                        self.server.address, PORT, ssl=context, local_addr=(self.address, 0)
                    )
                with contextlib.closing(writer):
                    await self._receive(reader, writer)
            self.resources = {kind: {} for kind in TYPES}
            self.ended_streams, choice = self.ended_streams + 1, choice + 1
            await asyncio.sleep(0.1)

    async def _receive(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def send(**fields: Any) -> None:
            data = DeltaDiscoveryRequest(**fields).SerializeToString()
            writer.write(frames.encode_frame(frames.DATA, 0, 1, len(data).to_bytes(5) + data))

        headers = {":method": "POST", ":scheme": "https", ":path": XDS_PATH, ":authority": "server", "te": "trailers"}
        headers |= {"content-type": "application/grpc", "x-consul-token": self.token["SecretID"]}
        block = b"".join(encode_header(name.encode(), value.encode()) for name, value in headers.items())
        writer.write(
            frames.PREFACE
            + frames.encode_frame(frames.SETTINGS, 0, 0, frames.SETTING.pack(frames.INITIAL_WINDOW_SIZE, frames.MAX_31_BITS))
            + frames.encode_frame(frames.WINDOW_UPDATE, 0, 0, (frames.MAX_31_BITS - frames.DEFAULT_WINDOW).to_bytes(4))
            + frames.encode_frame(frames.HEADERS, frames.END_HEADERS, 1, block)
        )
        node = {"id": f"{self.id}-sidecar-proxy", "metadata": {"node_name": self.node}}
        for kind in TYPES:
            send(node=node, type_url=kind, resource_names_subscribe=["*"])
        unread = b""
        while True:
            head = await reader.readexactly(9)
            payload, frame, flags = await reader.readexactly(int.from_bytes(head[:3])), head[3], head[4]
            if frame in (frames.SETTINGS, frames.PING) and not flags & frames.ACK:
                writer.write(frames.encode_frame(frame, frames.ACK, 0, payload if frame == frames.PING else b""))
            elif frame == frames.RST_STREAM or (frame == frames.HEADERS and flags & frames.END_STREAM):
                return
            elif frame == frames.DATA:
                unread += payload
            while len(unread) >= (end := 5 + int.from_bytes(unread[1:5])):
                response, unread = DeltaDiscoveryResponse.FromString(unread[5:end]), unread[end:]
                self.resources[response.type_url] |= {each.name: each.resource.value for each in response.resources}
                send(type_url=response.type_url, response_nonce=response.nonce)


class Measurement:
    """Steps of one run."""

    def __init__(self, run: Run, cluster: Cluster, context: ssl.SSLContext) -> None:
        self._run, self._cluster, self._context = run, cluster, context
        self._mesh = Mesh(cluster.leader())
        self._services = max(run.options.streams // PODS_PER_SERVICE, OWN_UPSTREAMS + 1)
        self._numbers = itertools.count()
        self._streams: dict[Pod, asyncio.Task[None]] = {}
        self._handshakes = asyncio.Semaphore(MAX_HANDSHAKES)
        self._idle_share = 0.0
        """Fraction of a core that a server uses with hardly any streams, mostly for the timer that measures its pauses."""

    def _create_pod(self) -> Pod:
        number = next(self._numbers)
        service, *upstreams = (f"s{(number + step) % self._services}" for step in range(OWN_UPSTREAMS + 1))
        return Pod(number, service, [*upstreams, SHARED])

    def _register(self, pod: Pod) -> None:
        pod.register(self._mesh, is_transparent=self._run.options.transparent)

    def _allow(self, destination: str, *sources: str) -> None:
        self._mesh.write("service-intentions", destination, Sources=[{"Name": name, "Action": "allow"} for name in sources])

    def _populate(self) -> list[Pod]:
        pods = [self._create_pod() for _ in range(self._run.options.streams)]
        with ThreadPoolExecutor(12) as threads:
            list(threads.map(self._register, [*pods, *(Pod(next(self._numbers), SHARED, []) for _ in range(PODS_PER_SERVICE))]))
        for number in range(self._services):
            self._allow(f"s{number}", *(f"s{(number - step - 1) % self._services}" for step in range(OWN_UPSTREAMS)))
        self._allow(SHARED, "*")
        return pods

    def _open(self, pod: Pod) -> None:
        self._streams[pod] = asyncio.create_task(pod.follow(self._cluster.servers, self._context, self._handshakes))

    async def _wait_for_all(self, is_done: Callable[[Pod], bool]) -> None:
        waiting, deadline = list(self._streams), time.monotonic() + TIMEOUT_SECONDS
        while waiting := [pod for pod in waiting if not is_done(pod)]:
            assert time.monotonic() < deadline, f"{len(waiting)} streams still wait after {TIMEOUT_SECONDS} s"
            await asyncio.sleep(0.05)

    def _take_pauses(self) -> list[list[float]]:
        lines = []
        for path in self._run.directory.glob("*.pauses"):
            lines += path.read_text().splitlines()
            path.unlink()
        return [list(map(float, line.split())) for line in lines]

    @contextlib.asynccontextmanager
    async def _step(self, name: str) -> AsyncIterator[None]:
        add, servers = self._run.add, self._cluster.servers
        self._take_pauses()
        started, processor = time.monotonic(), sum_cpu_seconds(servers)
        yield
        add(f"{name}: s", time.monotonic() - started)
        await asyncio.sleep(SETTLE_SECONDS)
        idle = self._idle_share * (time.monotonic() - started) * sum(bool(server.process) for server in servers)
        add(f"{name}: CPU s", sum_cpu_seconds(servers) - processor - idle)
        pauses = self._take_pauses()
        add(f"{name}: longest pause, CPU ms", 1000 * max((whole for whole, _ in pauses), default=0))
        add(f"{name}: the same without collections", 1000 * max((whole - part for whole, part in pauses), default=0))

    async def _measure_idle_share(self) -> float:
        servers = self._cluster.servers
        started, processor = time.monotonic(), sum_cpu_seconds(servers)
        await asyncio.sleep(IDLE_SECONDS)
        return (sum_cpu_seconds(servers) - processor) / (time.monotonic() - started) / len(servers)

    def _read_memory(self) -> list[float]:
        return [read_mebibytes(server, "VmRSS") for server in self._cluster.servers]

    def _read_term(self) -> int:
        return int(self._mesh.api("GET", "agent/self")["Stats"]["raft"]["term"])

    async def run(self) -> None:
        add, pods = self._run.add, self._populate()
        term = self._read_term()
        # The first stream of a server imports Envoy's types, which is no cost of each stream.
        for pod in pods[:3]:
            self._open(pod)
        await self._wait_for_all(Pod.is_configured)
        self._idle_share = await self._measure_idle_share()
        memory = sum(self._read_memory())
        async with self._step("first configuration"):
            for pod in pods[3:]:
                self._open(pod)
            await self._wait_for_all(Pod.is_configured)
        add("memory: KiB for each stream", 1024 * (sum(self._read_memory()) - memory) / len(pods[3:]))
        async with self._step("changed intention"):
            await asyncio.to_thread(self._allow, "*", "monitor")
            await self._wait_for_all(lambda pod: pod.has(LISTENERS, "monitor"))
        async with self._step("new instance"):
            added = Pod(next(self._numbers), SHARED, [])
            await asyncio.to_thread(self._register, added)
            await self._wait_for_all(lambda pod: pod.has(ENDPOINTS, added.address))
        async with self._step("pods of a node replaced"):
            for old in pods[: min(PODS_PER_NODE, len(pods) // 10)]:
                new = Pod(next(self._numbers), old.service, old.upstreams)
                await asyncio.to_thread(self._register, new)
                self._open(new)
                self._streams.pop(old).cancel()
                await asyncio.to_thread(old.deregister, self._mesh)
            await self._wait_for_all(Pod.is_configured)
        add("idle streams: % of a core for each server", 100 * (await self._measure_idle_share() - self._idle_share))
        add("streams that a server has ended", sum(pod.ended_streams for pod in self._streams))
        killed = self._cluster.followers()[0]
        killed.kill()
        async with self._step("server killed"):
            await self._wait_for_all(lambda pod: pod.server is not killed and pod.is_configured())
        add("most streams of a server", max(Counter(pod.server for pod in self._streams).values()))
        add("most memory of a server, MiB", max(self._read_memory()))
        async with self._step("unrelated policy"):
            await asyncio.to_thread(self._mesh.api, "PUT", "acl/policy", {"Name": "unrelated", "Rules": 'operator = "read"'})
        async with self._step("full garbage collection"):
            for server in {pod.server for pod in self._streams if pod.server}:
                server.signal(signal.Signals.SIGRTMIN)
                await asyncio.to_thread(server.leader)
        async with self._step("all streams closed"):
            for stream in self._streams.values():
                stream.cancel()
            await asyncio.sleep(SETTLE_SECONDS)
        add("elections", elections := self._read_term() - term)
        add("load average of the machine", os.getloadavg()[0])
        assert not elections, "the streams have caused an election, or the machine is too busy"


def measure(run: Run) -> None:
    ca = Ca(run.directory)
    certificate, key = ca.issue("server", "server.dc1.consul")
    settings = f"""-hcl=connect {{ enabled = true }} ports {{ grpc_tls = {PORT} }} tls {{
        defaults {{ ca_file = "{ca.file}" cert_file = "{certificate}" key_file = "{key}" }}
        internal_rpc {{ verify_incoming = true verify_outgoing = true verify_server_hostname = true }} }}"""
    cluster = Cluster(run.directory, 3, flags=(ACL, settings, "-log-level=info"))
    for server in cluster.servers:
        server.program = [*run.program[:-1], "benchmarks.support.timed_agent"]
    context = ca.create_context()
    context.check_hostname = False
    context.set_alpn_protocols(["h2"])
    with running(cluster):
        uvloop.run(Measurement(run, cluster, context).run())


def main() -> None:
    parser = create_parser(__doc__, peers=())
    parser.add_argument("--streams", type=int, default=1000, help="Number of pods with a stream.")
    parser.add_argument("--transparent", action="store_true", help="Use transparent proxies instead of listed upstreams.")
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    compare(parser.parse_args(), measure)


if __name__ == "__main__":
    main()
