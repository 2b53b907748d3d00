"""Gossip pools of our members and serf agents. Skipped if serf is not installed."""

import asyncio
import base64
import json
import random
import signal
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.gossip.codec import encode
from discovery.gossip.events import KeyringChanged, MemberFailed, MemberJoined, MemberLeft, MemberUpdated, UserEvent
from discovery.gossip.keys import KeyResult
from discovery.gossip.messages import Alive
from discovery.gossip.packets import PacketCodec
from discovery.gossip.security import Protection
from discovery.gossip.serf_messages import encode_tags
from discovery.gossip.timing import LOCAL
from discovery.membership.pool import JoinFailed
from tests.framework.installed_programs import find, needs
from tests.framework.ports import free_port
from tests.framework.waiting import wait_until

from .pools import TIMEOUT_SECONDS, WITHOUT_PERIODIC_PUSH_PULL, MemberProcess, PoolFactory, RecordingPool

SERF = find("serf")
pytestmark = needs("serf")


class SerfAgent:
    """Serf agent in its own process and at its own loopback address."""

    def __init__(self, name: str, directory: Path, host: str, *flags: str) -> None:
        self.name = name
        self._directory = directory
        self._flags = flags
        self.address = f"{host}:{free_port()}"
        self._rpc = f"{host}:{free_port()}"
        self._process: asyncio.subprocess.Process | None = None

    async def start(self) -> None:
        log = (self._directory / f"{self.name}.log").open("wb")
        assert SERF is not None
        self._process = await asyncio.create_subprocess_exec(
            SERF, "agent", f"-node={self.name}", f"-bind={self.address}", f"-rpc-addr={self._rpc}", "-profile=local",
            "-tag", "role=web", "-tag", "dc=east", "-log-level=debug", *self._flags, stdout=log, stderr=log,
        )  # fmt: skip
        log.close()
        await self.wait_for(lambda members: self.name in members)

    async def run(self, *arguments: str) -> str:
        assert SERF is not None
        command, *rest = arguments
        process = await asyncio.create_subprocess_exec(
            SERF, command, f"-rpc-addr={self._rpc}", *rest,
            stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
        )  # fmt: skip
        output, _ = await process.communicate()
        return output.decode()

    async def members(self) -> dict[str, dict[str, object]]:
        output = await self.run("members", "-format=json")
        try:
            return {member["name"]: member for member in json.loads(output)["members"]}
        except ValueError:
            return {}

    async def wait_for(self, accept: Callable[[dict[str, dict[str, object]]], bool]) -> None:
        async def is_accepted() -> bool:
            return accept(await self.members())

        await wait_until(is_accepted, "the expected members", TIMEOUT_SECONDS, pause_seconds=0.1)

    async def wait_for_log(self, text: str) -> None:
        await wait_until(lambda: text in self.log(), f"{text!r} in the log", TIMEOUT_SECONDS)

    def log(self) -> str:
        return (self._directory / f"{self.name}.log").read_text(errors="replace")

    async def signal(self, number: int) -> None:
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.send_signal(number)
            await self._process.wait()


@pytest.fixture
async def create_serf(tmp_path: Path) -> AsyncIterator[Callable[..., SerfAgent]]:
    started: list[SerfAgent] = []

    def make(name: str, host: str, *flags: str) -> SerfAgent:
        agent = SerfAgent(name, tmp_path, host, *flags)
        started.append(agent)
        return agent

    yield make
    for agent in started:
        await agent.signal(signal.SIGKILL)


def _status(members: dict[str, dict[str, object]], name: str) -> object:
    return members.get(name, {}).get("status")


async def _receive_event(ours: RecordingPool, theirs: SerfAgent, name: str) -> UserEvent:
    await theirs.run("event", name, "from-them")
    event = await ours.wait_for(lambda event: isinstance(event, UserEvent) and event.name == name)
    assert isinstance(event, UserEvent)
    return event


@pytest.mark.parametrize("flags", [(), ("-disable-compression",)], ids=["compressed", "plain"])
async def test_our_member_joins_serf_agent(
    pools: PoolFactory, create_serf: Callable[..., SerfAgent], flags: tuple[str, ...]
) -> None:
    theirs = create_serf("theirs", "127.0.24.11", *flags)
    await theirs.start()
    ours = await pools.start("ours", tags={"role": "consul", "dc": "east"}, compress=not flags)
    assert await ours.gossip.join([theirs.address]) == 1
    assert (await ours.wait_for_event_about(MemberJoined, "theirs")).tags == {"role": "web", "dc": "east"}
    await theirs.wait_for(lambda members: _status(members, "ours") == "alive")
    seen = (await theirs.members())["ours"]
    assert seen["tags"] == {"role": "consul", "dc": "east"}
    assert seen["protocol"] == {"max": 5, "min": 2, "version": 4}
    ours.gossip.update_tags({"role": "consul", "dc": "west"})
    await theirs.wait_for(lambda members: members["ours"]["tags"] == {"role": "consul", "dc": "west"})
    await theirs.run("tags", "-set", "version=7")
    assert (await ours.wait_for_event_about(MemberUpdated, "theirs")).tags["version"] == "7"
    # An event loses `coalesce` if a push/pull is faster than gossip. Each of the two members begins one every 15 s.
    events = [await _receive_event(ours, theirs, f"deploy{number}") for number in range(3)]
    assert [event.payload for event in events] == [b"from-them"] * 3
    assert any(event.coalesce for event in events)
    ours.gossip.send_user_event("release", b"from-us", False)
    await theirs.wait_for_log("user-event: release")
    await ours.gossip.leave()
    await theirs.wait_for(lambda members: _status(members, "ours") == "left")


async def test_serf_agent_joins_and_its_crash_is_detected(pools: PoolFactory, create_serf: Callable[..., SerfAgent]) -> None:
    ours = await pools.start("ours")
    theirs = create_serf("theirs", "127.0.24.12", f"-join={ours.address}")
    await theirs.start()
    await ours.wait_for_event_about(MemberJoined, "theirs")
    await theirs.wait_for(lambda members: _status(members, "ours") == "alive")
    await theirs.signal(signal.SIGKILL)
    await ours.wait_for_event_about(MemberFailed, "theirs")
    ours.gossip.force_leave("theirs")
    await ours.wait_for_event_about(MemberLeft, "theirs")


async def test_leave_of_serf_agent_is_not_a_failure(pools: PoolFactory, create_serf: Callable[..., SerfAgent]) -> None:
    ours = await pools.start("ours", timing=WITHOUT_PERIODIC_PUSH_PULL)
    theirs = create_serf("theirs", "127.0.24.13", f"-join={ours.address}")
    await theirs.start()
    await ours.wait_for_event_about(MemberJoined, "theirs")
    await theirs.run("leave")
    await ours.wait_for_event_about(MemberLeft, "theirs")
    assert not [event for event in ours.events if isinstance(event, MemberFailed)]


async def test_serf_agent_detects_our_failure_and_return(pools: PoolFactory, create_serf: Callable[..., SerfAgent]) -> None:
    theirs = create_serf("theirs", "127.0.24.14")
    await theirs.start()
    port = free_port()
    ours = await pools.start("ours", port=port)
    await ours.gossip.join([theirs.address])
    await theirs.wait_for(lambda members: _status(members, "ours") == "alive")
    await ours.gossip.stop()
    await theirs.wait_for(lambda members: _status(members, "ours") == "failed")
    again = await pools.start("ours", port=port, tags={"life": "second"})
    await again.gossip.join([theirs.address])
    await theirs.wait_for(lambda members: _status(members, "ours") == "alive")
    await theirs.wait_for(lambda members: members["ours"]["tags"] == {"life": "second"})


@pytest.mark.parametrize("size", [16, 32])
async def test_encrypted_gossip_and_key_rotation_with_serf_agent(
    pools: PoolFactory, create_serf: Callable[..., SerfAgent], size: int
) -> None:
    key, fresh = bytes(range(size)), bytes(range(100, 100 + size))
    theirs = create_serf("theirs", "127.0.24.15", f"-encrypt={base64.b64encode(key).decode()}")
    await theirs.start()
    ours = await pools.start("ours", keyring=[key])
    await ours.gossip.join([theirs.address])
    await theirs.wait_for(lambda members: _status(members, "ours") == "alive")
    ours.gossip.send_user_event("secret", b"", False)
    await theirs.wait_for_log("user-event: secret")
    result = await ours.gossip.install_key(fresh)
    assert (result.nodes, result.responses, result.errors) == (2, 2, 0)
    output = await theirs.run("keys", f"-use={base64.b64encode(fresh).decode()}")
    assert "Successfully" in output
    output = await theirs.run("keys", "-list")
    assert [base64.b64encode(fresh).decode(), "[2/2]"] in [line.split() for line in output.splitlines()]
    await theirs.run("event", "deploy", "from-them")
    await ours.wait_for(lambda event: isinstance(event, UserEvent) and event.name == "deploy")


async def test_large_compressed_push_pull_with_serf_agent(pools: PoolFactory, create_serf: Callable[..., SerfAgent]) -> None:
    """Both sides send thousands of LZW codes: the tags of 300 members are hardly compressible."""
    rng = random.Random(8)
    theirs = create_serf("theirs", "127.0.24.18")
    await theirs.start()
    # The fake members do not respond to pings, so disable probes.
    ours = await pools.start("ours", compress=True, timing=replace(LOCAL, probe_interval=60.0))
    vsn, port = bytes((1, 5, 2, 2, 5, 4)), free_port()
    codec = PacketCodec(Protection(rng, keyring=None))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        me = ours.gossip.local_member()
        for number in range(300):
            meta = encode_tags({"noise": rng.randbytes(100).hex()})
            alive = Alive(1, f"fake{number}", bytes((127, 0, 42, 1)), port, meta, vsn)
            udp.sendto(codec.encode([encode(alive)], crc=True), (me.address, me.port))
            await asyncio.sleep(0)
    await ours.wait_for_event_about(MemberJoined, "fake299")
    await ours.gossip.join([theirs.address])
    known = set(ours.statuses())
    assert len(known) == 302
    await theirs.wait_for(lambda members: set(members) == known)
    late = await pools.start("late", compress=True)
    await late.gossip.join([theirs.address])
    assert len(late.statuses()) > 100


async def test_mixed_pool_agrees_on_member_statuses(pools: PoolFactory, create_serf: Callable[..., SerfAgent]) -> None:
    first, second = create_serf("first", "127.0.24.16"), create_serf("second", "127.0.24.17")
    await first.start()
    await second.start()
    a, b = await pools.start("a"), await pools.start("b")
    await a.gossip.join([first.address])
    await second.run("join", a.address)
    await b.gossip.join([second.address])
    names = {"a", "b", "first", "second"}
    for agent in (first, second):
        await agent.wait_for(lambda members: {name for name in members if _status(members, name) == "alive"} == names)
    for pool in (a, b):
        for name in names:
            await pool.wait_for_event_about(MemberJoined, name)
    await b.gossip.stop()
    await a.wait_for_event_about(MemberFailed, "b")
    for agent in (first, second):
        await agent.wait_for(lambda members: _status(members, "b") == "failed")
    a.gossip.force_leave("b")
    for agent in (first, second):
        await agent.wait_for(lambda members: _status(members, "b") == "left")


async def test_killed_member_is_reported_as_failed(create_serf: Callable[..., SerfAgent]) -> None:
    first, second = create_serf("first", "127.0.24.109"), create_serf("second", "127.0.24.110")
    await first.start()
    await second.start()
    options = {"bind_address": "127.0.24.111", "port": 0, "timing": "LOCAL", "join": [first.address, second.address]}
    async with MemberProcess.run(name="a", **options) as a, MemberProcess.run(name="b", **options) as b:
        names = {"a", "b", "first", "second"}
        for agent in (first, second):
            await agent.wait_for(lambda members: {name for name in members if _status(members, name) == "alive"} == names)
        await a.signal(signal.SIGKILL)
        await b.wait_for("MemberFailed", "a")
        for agent in (first, second):
            await agent.wait_for(lambda members: _status(members, "a") == "failed")
        await second.signal(signal.SIGKILL)
        await b.wait_for("MemberFailed", "second")
        await first.wait_for(lambda members: _status(members, "second") == "failed")
        await first.run("force-leave", "a")
        await b.wait_for("MemberLeft", "a")
        await b.send_command("leave")
        await first.wait_for(lambda members: _status(members, "b") == "left")


async def repeat_until_complete[T](query: Callable[[], Awaitable[T]], is_complete: Callable[[T], bool]) -> T:
    """Return the first complete result of a query, or the third. Gossip goes to random members, and sometimes misses one."""
    for _ in range(3):
        if is_complete(result := await query()):
            break
    return result


async def test_key_rotation_in_mixed_pool_causes_no_failures(pools: PoolFactory, create_serf: Callable[..., SerfAgent]) -> None:
    keys = [bytes(range(start, start + 32)) for start in (0, 50, 100)]
    texts = [base64.b64encode(key).decode() for key in keys]
    first, second = (
        create_serf(name, f"127.0.24.{last}", f"-encrypt={texts[0]}") for name, last in (("first", 112), ("second", 113))
    )
    await first.start()
    await second.start()
    a, b = await pools.start("a", keyring=[keys[0]]), await pools.start("b", keyring=[keys[0]], compress=True)
    for pool in (a, b):
        await pool.gossip.join([first.address, second.address])
    names = {"a", "b", "first", "second"}
    for agent in (first, second):
        await agent.wait_for(lambda members: {name for name in members if _status(members, name) == "alive"} == names)

    # Rotate the key from our side, with relayed responses.
    def has_all(result: KeyResult) -> bool:
        return result.responses == 4

    for operation in (
        partial(a.gossip.install_key, keys[1], relay_factor=2),
        partial(a.gossip.use_key, keys[1]),
        partial(a.gossip.remove_key, keys[0]),
    ):
        result = await repeat_until_complete(operation, has_all)
        assert (result.nodes, result.responses, result.errors) == (4, 4, 0)
    await b.wait_for(lambda event: event == KeyringChanged([keys[1]]))

    # Rotate the key from the side of serf.
    for step in (f"-install={texts[2]}", f"-use={texts[2]}", f"-remove={texts[1]}"):
        assert "Successfully" in await repeat_until_complete(partial(first.run, "keys", step), lambda text: "Success" in text)
    await b.wait_for(lambda event: event == KeyringChanged([keys[2]]))
    listed = await repeat_until_complete(b.gossip.list_keys, has_all)
    assert (listed.nodes, listed.keys, listed.primary_keys) == (4, {texts[2]: 4}, {texts[2]: 4})

    def is_refused_by_all(text: str) -> bool:
        return text.lower().count("removing the primary key is not allowed") == 4

    assert is_refused_by_all(await repeat_until_complete(partial(second.run, "keys", f"-remove={texts[2]}"), is_refused_by_all))

    b.gossip.send_user_event("rotated", b"", False)
    for agent in (first, second):
        await agent.wait_for_log("user-event: rotated")
        assert {name: _status(await agent.members(), name) for name in names} == dict.fromkeys(names, "alive")
    for pool in (a, b):
        assert not [event for event in pool.events if isinstance(event, MemberFailed)]


async def test_node_without_matching_key_cannot_join_serf_agent(
    pools: PoolFactory, create_serf: Callable[..., SerfAgent]
) -> None:
    theirs = create_serf("theirs", "127.0.24.114", f"-encrypt={base64.b64encode(bytes(32)).decode()}")
    await theirs.start()
    for name, keyring in (("plain", None), ("other", [bytes(range(32))])):
        outsider = await pools.start(name, keyring=keyring)
        with pytest.raises(JoinFailed):
            await outsider.gossip.join([theirs.address])
        assert set(outsider.statuses()) == {name}
    ours = await pools.start("ours", keyring=[bytes(range(16))])
    assert "Error joining" in await theirs.run("join", ours.address)
    assert set(ours.statuses()) == {"ours"}
    assert ours.gossip.counters()["bad streams"] == 1
    assert set(await theirs.members()) == {"theirs"}


async def test_serf_query_is_acknowledged_by_matching_members(pools: PoolFactory, create_serf: Callable[..., SerfAgent]) -> None:
    first, second = create_serf("first", "127.0.24.115"), create_serf("second", "127.0.24.116")
    await first.start()
    await second.start()
    a, b = await pools.start("a", tags={"role": "db-1"}), await pools.start("b", tags={"role": "web-2"})
    for pool in (a, b):
        await pool.gossip.join([first.address, second.address])
    names = {"a", "b", "first", "second"}
    await first.wait_for(lambda members: {name for name in members if _status(members, name) == "alive"} == names)
    for filters, expected in (
        ([], names),
        (["-relay-factor=2"], names),
        (["-tag=role=web.*"], {"b", "first", "second"}),
        (["-node=a", "-node=second"], {"a", "second"}),
        (["-tag=role=^db-[0-9]$"], {"a"}),
    ):
        output = await first.run("query", "-timeout=1s", "-format=json", *filters, "ping")
        assert set(json.loads(output)["Acks"]) == expected, filters


async def test_restarted_members_rejoin_from_snapshots(
    pools: PoolFactory, create_serf: Callable[..., SerfAgent], tmp_path: Path
) -> None:
    theirs = create_serf("theirs", "127.0.24.117", f"-snapshot={tmp_path / 'theirs.snapshot'}")
    await theirs.start()
    port = free_port()
    ours = await pools.start("ours", port=port, snapshot_path=tmp_path / "ours.snapshot")
    await ours.gossip.join([theirs.address])
    await theirs.wait_for(lambda members: _status(members, "ours") == "alive")

    def is_in_snapshot() -> bool:
        """Return whether serf has stored our member.

        Serf flushes a line only when it writes a later one after half a second. Each event adds a line.
        """
        ours.gossip.send_user_event("tick", b"", coalesce=False)
        return "alive: ours " in (tmp_path / "theirs.snapshot").read_text()

    await wait_until(is_in_snapshot, "the snapshot", TIMEOUT_SECONDS)
    await theirs.signal(signal.SIGKILL)
    await ours.wait_for_event_about(MemberFailed, "theirs")
    ours.events.clear()
    await theirs.start()
    await ours.wait_for_event_about(MemberJoined, "theirs")

    await ours.gossip.stop()
    await theirs.wait_for(lambda members: _status(members, "ours") == "failed")
    again = await pools.start("ours", port=port, snapshot_path=tmp_path / "ours.snapshot")
    await again.wait_for_event_about(MemberJoined, "theirs")
    await theirs.wait_for(lambda members: _status(members, "ours") == "alive")
