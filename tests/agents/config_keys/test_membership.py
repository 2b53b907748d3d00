"""Keys of joining, leaving and gossip, as the other members see them. Most take minutes, so they use only virtual time."""

import base64
import contextlib
import itertools
import random
import signal
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from discovery.daemon import identity
from discovery.gossip.messages import Kind
from discovery.gossip.packets import PacketCodec
from discovery.gossip.security import Protection
from discovery.gossip.serf_messages import SerfKind
from tests.framework.agents import SEEDS, Agent, BackEnd
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

effect_of = pytest.mark.effect_of
Start = Callable[..., Agent]
ALIVE, LEFT, FAILED = 1, 3, 4
KEY, OTHER_KEY = (base64.b64encode(bytes([number]) * 32).decode() for number in (1, 2))
SERVER = ("-server", "-bootstrap")


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture
def start(tmp_path: Path, back_end: BackEnd) -> Iterator[Start]:
    """Return a function that starts an agent, without waiting for a leader."""

    def start(name: str, *flags: str, address: str | None = None) -> Agent:
        agent = Agent(tmp_path, name, *flags, address=address).start()
        stack.callback(agent.kill)
        until(lambda: "agent running!" in agent.log(), f"{name} to start")
        return agent

    with contextlib.ExitStack() as stack:
        yield start


class Pool(NamedTuple):
    name: str
    port: int
    suffix: str
    """End of the keys for this pool, such as `retry_join_wan`."""
    query: str

    def start(self, start: Start, name: str, *flags: str, address: str | None = None) -> Agent:
        """Start a member. In the WAN pool, each is the server of another datacenter."""
        return start(name, *(("-server", f"-datacenter={name}") if self.suffix else ()), *flags, address=address)

    def join(self, agent: Agent, other: Agent) -> bool:
        return agent.status_of("PUT", f"/v1/agent/join/{other.address}{self.query}", timeout=60)[0] == 200

    def find_status(self, observer: Agent, member: Agent) -> int | None:
        members = observer.http("GET", f"/v1/agent/members{self.query}")
        return next((each["Status"] for each in members if each["Addr"] == member.address), None)

    def wait_for(self, observer: Agent, member: Agent, status: int | None, timeout: float = 120) -> None:
        until(lambda: self.find_status(observer, member) == status, f"{member.name} to have the status {status}", timeout)


LAN, WAN = Pool("lan", 8301, "", ""), Pool("wan", 8302, "_wan", "?wan=1")


def in_both_pools(*keys: str) -> pytest.MarkDecorator:
    """Run a test for each pool, as the test of these keys. They can contain `{name}` and `{suffix}` of the pool."""
    marks = {pool: effect_of(*(key.format(**pool._asdict()) for key in keys)) for pool in (LAN, WAN)}
    return pytest.mark.parametrize("pool", [pytest.param(pool, marks=mark, id=pool.name) for pool, mark in marks.items()])


@effect_of("disable_host_node_id")
@pytest.mark.parametrize("mode", ["-dev", "-server"])
def test_agents_of_one_machine_derive_the_same_id(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    (tmp_path / "machine-id").write_text("0123456789abcdef")
    monkeypatch.setattr(identity, "_MACHINE_ID", tmp_path / "machine-id")
    first, second = (start(name, mode, "-disable-host-node-id=false") for name in "ab")
    assert b"conflicting node ID" in first.status_of("PUT", f"/v1/agent/join/{second.address}")[2] + second.log().encode()


# --- Joining and leaving ---------------------------------------------------------------------------------------------


@in_both_pools("retry_join{suffix}", "retry_interval{suffix}")
def test_agent_retries_at_the_interval_until_it_joins(start: Start, back_end: BackEnd, pool: Pool) -> None:
    address = back_end.create_address()
    agent = pool.start(start, "a", f'-hcl=retry_join{pool.suffix} = ["{address}"] retry_interval{pool.suffix} = "2s"')
    # By now, the pauses would have grown to 30 seconds with the default.
    back_end.sleep(40)
    pool.wait_for(agent, pool.start(start, "b", address=address), ALIVE, timeout=3)


@in_both_pools("retry_max{suffix}")
def test_agent_stops_after_its_last_retry(start: Start, back_end: BackEnd, pool: Pool) -> None:
    settings = f'retry_join{pool.suffix} = ["{back_end.create_address()}"] retry_max{pool.suffix} = 2'
    agent = pool.start(start, "a", f"-hcl={settings}")
    assert agent.wait(120) == 1
    assert "max join retry exhausted" in agent.log()


@in_both_pools("start_join{suffix}")
def test_start_join_joins_or_stops_the_agent(start: Start, pool: Pool) -> None:
    first = pool.start(start, "a")
    settings = f'-hcl=start_join{pool.suffix} = ["{first.address}"]'
    pool.wait_for(first, pool.start(start, "b", settings), ALIVE)
    first.kill()
    assert pool.start(start, "c", settings).wait() == 1


@pytest.mark.parametrize(
    ("flags", "number", "status"),
    [
        ((), signal.SIGTERM, LEFT),
        ((), signal.SIGINT, LEFT),
        pytest.param(("-hcl=leave_on_terminate = false",), signal.SIGTERM, FAILED, marks=effect_of("leave_on_terminate")),
        pytest.param(("-hcl=skip_leave_on_interrupt = true",), signal.SIGINT, FAILED, marks=effect_of("skip_leave_on_interrupt")),
        (("-server", "-hcl=leave_on_terminate = true"), signal.SIGTERM, LEFT),
        (("-server", "-hcl=skip_leave_on_interrupt = false"), signal.SIGINT, LEFT),
    ],
)
def test_signal_lets_the_agent_leave_or_fail(start: Start, flags: tuple[str, ...], number: signal.Signals, status: int) -> None:
    observer, agent = start("a"), start("b", *flags)
    assert LAN.join(agent, observer)
    agent.signal(number)
    agent.wait(60)
    LAN.wait_for(observer, agent, status)


@effect_of("rejoin_after_leave")
@pytest.mark.parametrize(("flags", "status"), [((), LEFT), (("-rejoin",), ALIVE)])
def test_agent_that_has_left_returns_only_with_rejoin(
    start: Start, back_end: BackEnd, flags: tuple[str, ...], status: int
) -> None:
    observer, agent = start("a"), start("b", *flags)
    assert LAN.join(agent, observer)
    agent.http("PUT", "/v1/agent/leave")
    agent.wait()
    # The leave is no longer gossiped to the agent after 30 seconds.
    back_end.sleep(40)
    agent.start()
    back_end.sleep(10)
    assert LAN.find_status(observer, agent) == status


@pytest.mark.parametrize(
    ("pool", "of_observer", "of_member"),
    [
        pytest.param(LAN, 'reconnect_timeout = "40s"', "", marks=effect_of("reconnect_timeout")),
        pytest.param(WAN, 'reconnect_timeout_wan = "40s"', "", marks=effect_of("reconnect_timeout_wan")),
        pytest.param(LAN, "", 'advertise_reconnect_timeout = "40s"', marks=effect_of("advertise_reconnect_timeout")),
    ],
    ids=["lan", "wan", "advertised"],
)
def test_failed_member_is_removed_after_the_timeout(
    start: Start, back_end: BackEnd, pool: Pool, of_observer: str, of_member: str
) -> None:
    observer = pool.start(start, "a", f'-hcl={of_observer} gossip_wan {{ probe_interval = "1s" probe_timeout = "500ms" }}')
    member = pool.start(start, "b", f"-hcl={of_member} ui = false")
    assert pool.join(member, observer)
    member.kill()
    pool.wait_for(observer, member, FAILED)
    back_end.sleep(35)
    assert pool.find_status(observer, member) == FAILED
    back_end.sleep(30)
    assert pool.find_status(observer, member) is None


# --- Protection of gossip --------------------------------------------------------------------------------------------


@in_both_pools("encrypt", "encrypt_verify_incoming", "encrypt_verify_outgoing")
def test_member_without_key_joins_only_if_nothing_is_verified(start: Start, pool: Pool) -> None:
    plain = pool.start(start, "plain")
    incoming, outgoing = "-hcl=encrypt_verify_incoming = false", "-hcl=encrypt_verify_outgoing = false"
    for name, flags in {"a": (), "b": (incoming,), "c": (outgoing,), "d": (incoming, outgoing)}.items():
        assert pool.join(plain, pool.start(start, name, f"-encrypt={KEY}", *flags)) is (name == "d"), flags


@effect_of("disable_keyring_file")
@pytest.mark.parametrize(("flags", "keys"), [((), {KEY, OTHER_KEY}), (("-disable-keyring-file",), {KEY})], ids=["file", "none"])
def test_installed_key_outlasts_a_restart_only_in_the_file(start: Start, flags: tuple[str, ...], keys: set[str]) -> None:
    agent = start("a", *SERVER, f"-encrypt={KEY}", *flags).ready()
    agent.http("POST", "/v1/operator/keyring", {"Key": OTHER_KEY})
    agent.kill()
    assert [set(pool["Keys"]) for pool in agent.start().ready().http("GET", "/v1/operator/keyring")] == [keys, keys]


@in_both_pools("serf_{name}_allowed_cidrs")
def test_only_members_of_the_allowed_networks_are_listed(start: Start, back_end: BackEnd, pool: Pool) -> None:
    allowed, other = pool.start(start, "allowed"), pool.start(start, "other")
    agent = pool.start(start, "a", f"-serf-{pool.name}-allowed-cidrs={allowed.address}/32")
    assert not pool.join(other, agent)
    assert pool.join(other, allowed)
    assert pool.join(allowed, agent)
    back_end.sleep(5)
    assert pool.find_status(agent, allowed) == ALIVE
    assert pool.find_status(agent, other) is None


@effect_of("disable_coordinates")
def test_agent_without_coordinates_publishes_none(start: Start, back_end: BackEnd) -> None:
    server = start("s", *SERVER)
    client = start("c", f"-retry-join={server.address}", "-hcl=disable_coordinates = true").ready()
    back_end.sleep(45)
    assert [each["Node"] for each in server.http("GET", "/v1/coordinate/nodes")] == ["s"]
    assert client.status_of("GET", "/v1/coordinate/nodes")[0] == 401
    assert client.http("GET", "/v1/agent/self")["Coord"] is None


# --- Timing of gossip ------------------------------------------------------------------------------------------------


class Capture:
    """Messages that one address sends in datagrams, as a packet capture would show them."""

    def __init__(self, source: tuple[str, int], back_end: BackEnd, monkeypatch: pytest.MonkeyPatch) -> None:
        self.packets: list[tuple[float, list[bytes]]] = []
        send, codec = socket.socket.sendto, PacketCodec(Protection(random.Random(0), None))

        def record(sender: socket.socket, data: bytes, *rest: Any) -> int:
            if sender.getsockname() == source:
                self.packets.append((back_end.now(), codec.decode(bytes(data)).messages))
            return send(sender, data, *rest)

        monkeypatch.setattr(socket.socket, "sendto", record)

    def list_times(self, *prefix: int, is_first: bool = True) -> list[float]:
        """Return when messages with these first bytes were sent. `is_first` excludes those that accompany another message."""
        return [
            time
            for time, messages in self.packets
            if any(message.startswith(bytes(prefix)) for message in (messages[:1] if is_first else messages))
        ]


def list_gaps(times: list[float]) -> set[float]:
    return {round(later - earlier, 1) for earlier, later in itertools.pairwise(times)}


TIMING = {
    "gossip_interval": '"700ms"', "gossip_nodes": 1, "retransmit_mult": 9,
    "probe_interval": '"7s"', "probe_timeout": '"2s"', "suspicion_mult": 12,
}  # fmt: skip


@in_both_pools(*(f"gossip_{{name}}.{key}" for key in TIMING))
@pytest.mark.parametrize("flags", [(), pytest.param(("-dev",), marks=pytest.mark.long)], ids=["normal", "dev"])
def test_gossip_follows_the_configured_timing(start: Start, back_end: BackEnd, pool: Pool, flags: tuple[str, ...]) -> None:
    timing = f"-hcl=gossip_{pool.name} {{ {' '.join(f'{key} = {value}' for key, value in TIMING.items())} }}"
    agent, second, third = pool.start(start, "a", timing, *flags), pool.start(start, "b", timing), pool.start(start, "c", timing)
    assert pool.join(second, agent)
    assert pool.join(third, agent)
    back_end.sleep(20)
    with pytest.MonkeyPatch.context() as monkeypatch:
        capture = Capture((agent.address, pool.port), back_end, monkeypatch)
        # Each join broadcasts one message.
        assert pool.join(agent, second)
        back_end.sleep(22)
        assert list_gaps(capture.list_times(Kind.USER, SerfKind.JOIN)) == {0.7}
        assert len(capture.list_times(Kind.USER, SerfKind.JOIN, is_first=False)) == 9
        assert list_gaps(capture.list_times(Kind.PING)) == {7}

        third.kill()
        [asked, *_] = until(lambda: capture.list_times(Kind.INDIRECT_PING), "an indirect probe")
        # The agent may also have sent a ping for the other member since its own.
        assert 2 in [round(asked - time, 1) for time in capture.list_times(Kind.PING)]
    # A member is suspected for 12 probe intervals.
    back_end.sleep(70)
    assert pool.find_status(agent, third) == ALIVE
    back_end.sleep(40)
    assert pool.find_status(agent, third) == FAILED
