"""Faults of links in virtual time: what single sockets see, and what follows for whole clusters."""

import asyncio
import contextlib
import socket
from collections.abc import Coroutine, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.framework.agents import SEEDS, SHORT_TIMEOUTS, Agent, BackEnd, Cluster, background, current_back_end, running
from tests.framework.certificates import Ca
from tests.framework.faults.nemesis import KEEP_FAILED_SERVERS
from tests.framework.instruments import measure
from tests.framework.operations.tls import files
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until

PORT = 7000
TOKEN = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests have no variant with real processes."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


# --- Sockets ---------------------------------------------------------------------------------------------------------


class Host(Agent):
    """Idle agent on whose loop a test uses sockets."""

    def begin[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        process: Any = self.process
        process.loop.due = 0
        task: asyncio.Task[T] = process.loop.create_task(work)
        return task

    def run[T](self, work: Coroutine[Any, Any, T], timeout: float = 5) -> T:
        """Return the result of `work`. Raises `TimeoutError`."""
        task, back_end = self.begin(asyncio.wait_for(work, timeout)), current_back_end()
        while not task.done():
            back_end.sleep(0.01)
        return task.result()


class Stream(NamedTuple):
    host: Host
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def write(self, data: bytes) -> None:
        self.writer.write(data)
        await self.writer.drain()

    def send(self, data: bytes) -> None:
        self.host.run(self.write(data))

    def receive(self, timeout: float = 5) -> bytes:
        return self.host.run(self.reader.read(100), timeout)


def connect(source: Host, target: Host) -> tuple[Stream, Stream]:
    """Return both ends of a connection that is not bound to the address of `source`."""
    accepted: list[Stream] = []
    server = target.run(asyncio.start_server(lambda *ends: accepted.append(Stream(target, *ends)), target.address, PORT))
    with contextlib.closing(server):
        opened = Stream(source, *source.run(asyncio.open_connection(target.address, PORT)))
        return opened, until(lambda: accepted, "the connection")[0]


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[list[Host]]:
    created = [Host(tmp_path, name) for name in "ab"]
    with contextlib.ExitStack() as stack:
        for host in created:
            stack.callback(host.start().kill)
        yield created


def test_cut_resets_and_refuses_only_the_connections_of_its_source(hosts: list[Host]) -> None:
    a, b = hosts
    outgoing, incoming = connect(a, b), connect(b, a)
    current_links().cut(a, b, both_ways=False)
    for end in outgoing:
        with pytest.raises(ConnectionResetError):
            end.receive()
    with pytest.raises(ConnectionRefusedError):
        connect(a, b)
    incoming[1].send(b"reply")
    assert incoming[0].receive() == b"reply"
    current_links().heal(a, b)
    connect(a, b)


def test_silence_holds_data_new_connections_and_the_death_of_the_sender(hosts: list[Host]) -> None:
    a, b = hosts
    near, far = connect(a, b)
    current_links().silence(a, b, both_ways=False)
    near.send(b"held")
    far.send(b"back")
    assert near.receive() == b"back"
    with pytest.raises(TimeoutError):
        connect(b, a)
    a.kill()
    with pytest.raises(TimeoutError):
        far.receive()
    a.start()
    with pytest.raises(TimeoutError):
        connect(a, b)
    current_links().heal_all()
    assert [far.receive(), far.receive()] == [b"held", b""]


def test_size_limit_stalls_a_connection_at_its_first_large_write(hosts: list[Host]) -> None:
    a, b = hosts
    near, far = connect(a, b)
    current_links().limit_size(a, b, 5)
    for data in (b"small", b"too large", b"!"):
        near.send(data)
    assert far.receive() == b"small"
    with pytest.raises(TimeoutError):
        far.receive()
    current_links().heal_all()
    assert b.run(far.reader.readexactly(10)) == b"too large!"


def test_silence_blocks_the_sender_of_much_data_and_loses_none(hosts: list[Host], back_end: BackEnd) -> None:
    a, b = hosts
    (near, far), data = connect(a, b), bytes(range(251)) * 50_000
    current_links().silence(a, b)
    writing = a.begin(near.write(data))
    back_end.sleep(5)
    assert not writing.done()
    current_links().heal_all()
    assert b.run(far.reader.readexactly(len(data))) == data


def test_silence_ends_a_connection_after_its_user_timeout(hosts: list[Host]) -> None:
    near, far = connect(*hosts)
    near.writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 3000)
    current_links().silence(*hosts)
    near.send(b"lost")
    assert measure(near.receive) == pytest.approx(3, abs=0.05)
    with pytest.raises(TimeoutError):
        far.receive()
    current_links().heal_all()
    with pytest.raises(ConnectionResetError):
        far.receive()


def test_delay_applies_to_one_direction_and_keeps_the_order(hosts: list[Host]) -> None:
    a, b = hosts
    near, far = connect(a, b)
    current_links().delay(a, b, 2, both_ways=False)
    assert measure(lambda: connect(b, a)) == pytest.approx(2, abs=0.1)
    assert measure(lambda: (far.send(b"fast"), near.receive())) < 0.05
    near.send(b"slow,")
    current_links().delay(a, b, 0)
    near.send(b"fast")
    assert measure(lambda: b.run(far.reader.readuntil(b"slow,fast"))) == pytest.approx(2, abs=0.05)


@pytest.mark.parametrize("fault", ["cut", "silence"])
def test_datagrams_are_lost_during_a_fault_and_late_with_a_delay(hosts: list[Host], fault: str) -> None:
    a, b = hosts
    with socket.socket(type=socket.SOCK_DGRAM) as sender, socket.socket(type=socket.SOCK_DGRAM) as receiver:
        receiver.bind((b.address, PORT))
        receiver.setblocking(False)

        async def send(data: bytes) -> None:
            sender.sendto(data, (b.address, PORT))

        getattr(current_links(), fault)(a, b)
        a.run(send(b"lost"))
        current_links().heal_all()
        current_links().delay(a, b, 1)
        a.run(send(b"late"))
        received: list[bytes] = []
        seconds = measure(lambda: received.append(until(lambda: receiver.recv(10), "a datagram")))
        assert (received, seconds) == ([b"late"], pytest.approx(1, abs=0.15))


# --- Clusters --------------------------------------------------------------------------------------------------------


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running(Cluster(tmp_path, 3, flags=[SHORT_TIMEOUTS, KEEP_FAILED_SERVERS])) as started:
        yield started


def list_alive(agent: Agent, query: str = "") -> set[str]:
    return {member["Name"] for member in agent.http("GET", f"/v1/agent/members{query}") if member["Status"] == 1}


@pytest.mark.parametrize("fault", ["cut", "silence"])
def test_separated_leader_is_replaced_and_stays_apart_after_a_restart(cluster: Cluster, back_end: BackEnd, fault: str) -> None:
    old, others = cluster.leader(), cluster.followers()
    getattr(current_links(), fault)(old, others)
    until(lambda: others[0].leader() in {other.address for other in others}, "a new leader")
    assert others[0].put("key", b"new")
    until(lambda: old.name not in list_alive(others[0]), "gossip to notice the failure")
    old.kill()
    old.start()
    back_end.sleep(5)
    assert (old.leader(), list_alive(old)) == ("", {old.name})
    current_links().heal_all()
    old.wait_for_value("key", b"new")


def test_leader_that_is_not_heard_is_replaced_and_learns_of_it(cluster: Cluster) -> None:
    old, others = cluster.leader(), cluster.followers()
    current_links().silence(old, others, both_ways=False)
    until(lambda: others[0].leader() in {other.address for other in others}, "a new leader")
    until(lambda: old.leader() != old.address, "the old leader to step down")


def test_write_through_a_distant_follower_takes_two_round_trips(cluster: Cluster) -> None:
    leader, follower = cluster.leader(), cluster.followers()[0]
    follower.put("key", b"opens the connection")
    assert measure(lambda: follower.put("key", b"near")) < 0.05
    current_links().delay(cluster.servers, cluster.servers, 0.1)
    assert measure(lambda: leader.put("key", b"far")) == pytest.approx(0.2, abs=0.05)
    assert measure(lambda: follower.put("key", b"far")) == pytest.approx(0.4, abs=0.05)


def test_request_to_another_datacenter_waits_in_silence_and_fails_at_a_cut(tmp_path: Path, back_end: BackEnd) -> None:
    ca = Ca(tmp_path)
    tokens = " ".join(f'{slot} = "{TOKEN}"' for slot in ("initial_management", "agent", "default", "replication"))
    settings = f"""-hcl=primary_datacenter = "dc1" verify_incoming = true verify_outgoing = true verify_server_hostname = true
        acl {{ enabled = true default_policy = "deny" enable_token_replication = true tokens {{ {tokens} }} }}"""

    def create(name: str, *flags: str) -> Agent:
        tls = files(ca, ca.issue(name, f"server.{name}.consul"))
        return Agent(tmp_path, name, "-server", "-bootstrap", f"-datacenter={name}", SHORT_TIMEOUTS, f"{settings} {tls}", *flags)

    primary = create("dc1")
    secondary = create("dc2", f"-retry-join-wan={primary.address}", "-retry-interval-wan=1s")
    with contextlib.ExitStack() as stack:
        for agent in (primary, secondary):
            stack.callback(agent.start().kill)
            until(lambda agent=agent: agent.status_of("GET", "/v1/kv/key")[0] == 404, "the token")
        assert primary.put("key", b"1")
        until(lambda: secondary.get("key", "&dc=dc1"), "a route to the primary datacenter")

        current_links().silence(primary, secondary)
        waiting = stack.enter_context(background()).submit(secondary.get, "key", "&dc=dc1")
        back_end.sleep(2)
        assert not waiting.done()
        current_links().heal_all()
        assert waiting.result(0.1) == b"1"

        current_links().cut(primary, secondary)
        status, _, body = secondary.status_of("GET", "/v1/kv/key?dc=dc1")
        assert status == 500, body
        until(lambda: list_alive(secondary, "?wan=1") == {"dc2.dc2"}, "gossip to notice the failure", 120)
        current_links().heal_all()
        until(lambda: secondary.get("key", "&dc=dc1"), "the route to return", 120)
