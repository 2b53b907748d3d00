"""One client cannot exhaust the memory of an agent with request bodies, or take all connections of a port."""

import asyncio
import contextlib
import http.client
import json
import select
import socket
import uuid
from collections.abc import Iterator
from functools import partial

import pytest
from h2.connection import H2Connection

from discovery.base.limits import ClientQuota
from discovery.tasks.request_budget import get_request_budget
from discovery.transport.grpc import server as grpc_server
from discovery.transport.grpc.calls import Call, Router
from discovery.transport.grpc.http2_call import _STREAMING_BYTES
from discovery.transport.listeners.options import Listener
from discovery.transport.listeners.tls_listener import _PLAIN_BYTES
from discovery.wire.grpc import MESSAGE_PREFIX
from tests.framework.agents import DNS_PORT, HTTP_PORT, SERVER_PORT, Agent, BackEnd, Cluster, fresh_address, running
from tests.framework.certificates import Ca
from tests.framework.waiting import TIMEOUT_SECONDS, until
from tests.framework.workloads.mixed_activity import HTTPS_PORT

MANAGEMENT, READER, WRITER = (str(uuid.uuid4()) for _ in range(3))
GOSSIP_PORT, GRPC_PORT, GRPC_TLS_PORT, ETCD_PORT, METRICS_PORT = 8301, 8502, 8503, 2379, 2381
BULK = "/v1/catalog/register/bulk"
MIB = 2**20
OPEN_FILES = 1024


@pytest.fixture(scope="module")
def cluster(back_end: BackEnd, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("limits")
    created = Cluster(directory, 1, clients=1)
    ca = Ca(directory)
    for agent in created.agents:
        pair = 'cert_file = "{}" key_file = "{}"'.format(*ca.issue(agent.name, "localhost", address=agent.address))
        settings = f"""
            acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT}" }} }}
            ports {{ https = {HTTPS_PORT} grpc = {GRPC_PORT} grpc_tls = {GRPC_TLS_PORT} }}
            tls {{ https {{ {pair} }} grpc {{ {pair} }} }}
            limits {{ grpc_max_conns_per_client = 50 https_handshake_timeout = "5m" }}"""
        if agent in created.servers:
            settings += f'\netcd {{ enabled = true listen_metrics_urls = ["http://{agent.address}:{METRICS_PORT}"] }}'
        agent.flags = (*agent.flags, f"-hcl={settings}")
        if not back_end.is_virtual:
            agent.prefix = ["sh", "-c", f'ulimit -n {OPEN_FILES} && exec "$@"', "sh"]
            # Requests get a quarter of this, and a body counts three times, so 128 MiB of bodies fit.
            agent.flags = (*agent.flags, '-hcl=limits { max_memory = "1536MiB" }')
    with running(created):
        server = created.servers[0]
        until(lambda: server.http("GET", f"/v1/acl/token/self?token={MANAGEMENT}"), "the management token")
        for secret, policy in ((READER, "read"), (WRITER, "write")):
            rules = f'key_prefix "" {{ policy = "{policy}" }}'
            server.http("PUT", f"/v1/acl/policy?token={MANAGEMENT}", {"Name": policy, "Rules": rules})
            server.http("PUT", f"/v1/acl/token?token={MANAGEMENT}", {"SecretID": secret, "Policies": [{"Name": policy}]})
        for agent in created.agents:
            until(partial(agent.http, "GET", f"/v1/acl/token/self?token={WRITER}"), "the token")
            assert agent.http("PUT", f"/v1/kv/ready?token={WRITER}", b"1")
        yield created


@pytest.fixture(params=["server", "client"])
def agent(request: pytest.FixtureRequest, cluster: Cluster) -> Agent:
    return cluster.agents[request.param == "client"]


@pytest.fixture
def stack() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as created:
        yield created


def connect(stack: contextlib.ExitStack, agent: Agent, port: int, source: str = "") -> socket.socket:
    return stack.enter_context(socket.create_connection((agent.address, port), TIMEOUT_SECONDS, (source or fresh_address(), 0)))


def start_upload(stack: contextlib.ExitStack, agent: Agent, target: str, size: int, *, is_chunked: bool) -> socket.socket:
    """Send a request, except the last byte of its body."""
    connection = connect(stack, agent, HTTP_PORT)
    framing = f"Transfer-Encoding: chunked\r\n\r\n{size:x}\r\n" if is_chunked else f"Content-Length: {size}\r\n\r\n"
    with contextlib.suppress(ConnectionError):
        connection.sendall(f"PUT {target} HTTP/1.1\r\nHost: a\r\n{framing}".encode() + b" " * (size - 1))
    return connection


def read_status(connection: socket.socket) -> int:
    with contextlib.closing(http.client.HTTPResponse(connection)) as response:
        response.begin()
        return response.status


def count_ready(connections: list[socket.socket], event: int = select.POLLIN) -> int:
    poll = select.poll()
    for connection in connections:
        poll.register(connection, event)
    return len(poll.poll(0))


@pytest.mark.parametrize("is_chunked", [False, True])
@pytest.mark.parametrize("path", [BULK, "/v1/catalog/register", "/v1/txn", "/v1/kv/a", "/v1/snapshot", "/v1/session/create"])
def test_large_body_is_not_read_for_a_token_that_cannot_write(
    agent: Agent, stack: contextlib.ExitStack, path: str, is_chunked: bool
) -> None:
    for token in ("", READER, str(uuid.uuid4())):
        assert read_status(start_upload(stack, agent, f"{path}?token={token}", 400_000, is_chunked=is_chunked)) == 403


def test_large_body_is_read_for_a_token_that_can_write(agent: Agent) -> None:
    assert agent.http("PUT", f"/v1/kv/large?token={WRITER}", bytes(500_000)) is True


@pytest.mark.parametrize("is_chunked", [False, True])
@pytest.mark.parametrize(("path", "size"), [("catalog/deregister", 600_000), ("catalog/register", 8_400_000)])
def test_default_limit_for_a_body_is_small(
    agent: Agent, stack: contextlib.ExitStack, is_chunked: bool, path: str, size: int
) -> None:
    target = f"/v1/{path}?token={MANAGEMENT}"
    assert read_status(start_upload(stack, agent, target, size, is_chunked=is_chunked)) == 413


@pytest.mark.parametrize("is_chunked", [False, True])
@pytest.mark.processes("memory")
def test_unfinished_bodies_share_one_budget(agent: Agent, stack: contextlib.ExitStack, is_chunked: bool) -> None:
    before = agent.read_peak_megabytes()
    uploads = [start_upload(stack, agent, f"{BULK}?token={WRITER}", 15 * MIB, is_chunked=is_chunked) for _ in range(24)]
    until(lambda: count_ready(uploads) >= 16, "the rejection of all uploads above 128 MiB")
    assert {read_status(upload) for upload in uploads if count_ready([upload])} == {429}
    assert agent.read_peak_megabytes() - before < 250
    assert agent.http("PUT", f"/v1/kv/small?token={WRITER}", bytes(500_000)) is True


def test_finished_bodies_leave_the_budget(agent: Agent, stack: contextlib.ExitStack) -> None:
    for _ in range(10):
        upload = start_upload(stack, agent, f"{BULK}?token={WRITER}", 15 * MIB, is_chunked=False)
        upload.sendall(b"x")
        assert read_status(upload) == 400
    assert agent.http("PUT", f"{BULK}?token={MANAGEMENT}", b"[]" + b" " * (15 * MIB + 1))["Registered"] == 0


@pytest.mark.parametrize(
    ("body", "status"),
    [
        ([{}] * 1_000_000, 400),
        ([{}] * 100_000, 413),
        ([{"Checks": [None] * 250_000}], 400),
        ([{"Checks": [{}] * 10_000}] * 25, 413),
    ],
)
def test_body_with_countless_values_is_refused(agent: Agent, body: object, status: int) -> None:
    assert agent.status_of("PUT", f"{BULK}?token={WRITER}", json.dumps(body).encode())[0] == status


async def test_unfinished_grpc_requests_share_one_budget() -> None:
    async def receive(stream: Call) -> None:
        try:
            await stream.receive()
        finally:
            ended.put_nowait(stream.metadata.token)

    ended: asyncio.Queue[str] = asyncio.Queue()
    get_request_budget().max_bytes = 20_000 + 3 * (_PLAIN_BYTES + _STREAMING_BYTES)
    router = Router()
    router.add_bidi_stream("/a", receive)
    server, address = grpc_server.GrpcServer(ClientQuota(), router), fresh_address()
    await server.start([Listener(host=address, port=GRPC_PORT)])
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(server.stop)
        for size in (15_000, 3000, 3001):
            http2 = H2Connection()
            http2.initiate_connection()
            headers = [(":method", "POST"), (":scheme", "http"), (":authority", "a"), (":path", "/a")]
            http2.send_headers(1, [*headers, ("content-type", "application/grpc"), ("x-consul-token", str(size))])
            http2.send_data(1, MESSAGE_PREFIX.pack(False, MIB) + bytes(size))
            stack.enter_context(socket.create_connection((address, GRPC_PORT))).sendall(http2.data_to_send())
        assert await asyncio.wait_for(ended.get(), TIMEOUT_SECONDS) == "15000"


@pytest.mark.parametrize(
    ("port", "limit"),
    [(GRPC_PORT, 50), (DNS_PORT, 128), (GOSSIP_PORT, 32), (SERVER_PORT, 100), (ETCD_PORT, 256), (METRICS_PORT, 64)],
)
@pytest.mark.processes("memory")
def test_one_address_cannot_take_all_connections(cluster: Cluster, port: int, limit: int) -> None:
    def keeps_only_allowed_connections() -> bool:
        server, attacker = cluster.servers[0], fresh_address()
        with contextlib.ExitStack() as stack:
            allowed = [connect(stack, server, port, attacker) for _ in range(limit)]
            allowed.append(connect(stack, server, port))
            refused = [connect(stack, server, port, attacker) for _ in range(5)]
            until(lambda: count_ready(refused, select.POLLRDHUP) == 5, "the end of the connections above the limit")
            return count_ready(allowed, select.POLLRDHUP) == 0

    # On a slow machine, the timeout for idle connections may interfere with an attempt.
    until(keeps_only_allowed_connections, "the rejection of only those connections that exceed the limit")


@pytest.mark.parametrize(("port", "start"), [(HTTP_PORT, b"GET /"), (HTTPS_PORT, b"\x16"), (GRPC_TLS_PORT, b"\x16")])
@pytest.mark.processes("memory")
def test_one_address_cannot_take_all_descriptors(agent: Agent, stack: contextlib.ExitStack, port: int, start: bytes) -> None:
    """Unfinished TLS handshakes, and HTTP connections that wait for a place, have no limit other than the budget."""

    def begin_request(source: str = "") -> socket.socket:
        connection = connect(stack, agent, port, source)
        connection.sendall(start)
        return connection

    attacker, budget = fresh_address(), OPEN_FILES // 2
    earlier = begin_request()
    flood = [begin_request(attacker) for _ in range(budget + 50)]
    later = begin_request()
    until(lambda: count_ready(flood, select.POLLRDHUP) >= 52, "the end of the connections above the budget")
    assert agent.http("GET", "/v1/agent/self?token=" + MANAGEMENT)["Stats"]["rejected_requests"]["client"] == attacker
    assert count_ready([earlier, later], select.POLLRDHUP) == 0
