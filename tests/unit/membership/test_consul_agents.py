"""Gossip pools of our members and a Consul server. Skipped if Consul is not installed."""

import asyncio
import base64
import json
import os
import signal
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp
import msgpack
import pytest

from discovery.gossip.events import KeyringChanged, MemberFailed, MemberJoined, MemberLeft, UserEvent
from discovery.gossip.timing import LOCAL
from discovery.membership.pool import JoinFailed
from tests.framework.installed_programs import find, needs
from tests.framework.ports import free_port
from tests.framework.waiting import wait_until

from .pools import TIMEOUT_SECONDS, WITHOUT_PERIODIC_PUSH_PULL, MemberProcess, PoolFactory, RecordingPool

CONSUL = find("consul")
pytestmark = needs("consul")

ALIVE, LEFT, FAILED = 1, 3, 4


def create_client_tags(node_id: str = "") -> dict[str, str]:
    """Return the tags of a Consul client agent."""
    return {
        "role": "node", "dc": "dc1", "segment": "", "id": node_id or str(uuid.uuid4()),
        "vsn": "2", "vsn_min": "2", "vsn_max": "3", "build": "1.8.7:", "acls": "0",
    }  # fmt: skip


class ConsulAgent:
    """Consul server in its own process."""

    def __init__(self, host: str, directory: Path, **options: Any) -> None:
        self.host = host
        self._directory = directory
        ports = {name: free_port() for name in ("http", "server", "serf_lan", "serf_wan")}
        self.address = f"{host}:{ports['serf_lan']}"
        self._http = f"http://{host}:{ports['http']}"
        self._configuration = {
            "node_name": "consul", "server": True, "bootstrap_expect": 1, "bind_addr": host, "client_addr": host,
            "data_dir": str(directory / "data"), "log_level": "debug", "enable_local_script_checks": False,
            "ports": {**ports, "dns": -1, "grpc": -1}, "performance": {"raft_multiplier": 1, "leave_drain_time": "1s"},
            "gossip_lan": {"gossip_interval": "100ms", "probe_interval": "100ms", "probe_timeout": "100ms", "suspicion_mult": 3},
            **options,
        }  # fmt: skip
        self._process: asyncio.subprocess.Process | None = None

    async def start(self) -> None:
        assert CONSUL is not None
        (self._directory / "consul.json").write_text(json.dumps(self._configuration))
        with (self._directory / "consul.log").open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                CONSUL, "agent", "-config-file", str(self._directory / "consul.json"), stdout=log, stderr=log,
                env={"PATH": os.environ["PATH"], "HOME": str(self._directory)},
            )  # fmt: skip
        await self.wait_for("/v1/status/leader", bool)

    async def request(self, path: str, method: str = "GET", body: object = None) -> Any:
        async with aiohttp.ClientSession() as session, session.request(method, self._http + path, json=body) as response:
            text = await response.text()
            if response.status != 200:
                raise aiohttp.ClientError(text)
            return json.loads(text) if text else None

    async def wait_for(self, path: str, accept: Callable[[Any], Any]) -> Any:
        response = None

        async def is_accepted() -> bool:
            nonlocal response
            with suppress(aiohttp.ClientError):
                response = await self.request(path)
                return bool(accept(response))
            return False

        await wait_until(is_accepted, f"the expected response of {path}", TIMEOUT_SECONDS, pause_seconds=0.1)
        return response

    async def wait_for_member(self, name: str, status: int) -> dict[str, Any]:
        def found(members: list[dict[str, Any]]) -> list[dict[str, Any]]:
            return [member for member in members if member["Name"] == name and member["Status"] == status]

        return found(await self.wait_for("/v1/agent/members", found))[0]

    async def signal(self, number: int) -> None:
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.send_signal(number)
            await self._process.wait()


@asynccontextmanager
async def run_consul(host: str, directory: Path, **options: Any) -> AsyncIterator[ConsulAgent]:
    agent = ConsulAgent(host, directory, **options)
    try:
        await agent.start()
        yield agent
    finally:
        await agent.signal(signal.SIGKILL)


async def start_client(pools: PoolFactory, name: str = "ours", **changes: Any) -> RecordingPool:
    options: dict[str, Any] = {"bind_address": "127.0.24.130", "timing": LOCAL, "tags": create_client_tags()}
    return await pools.start(name, **(options | changes))


async def test_consul_server_exchanges_tags_and_events_with_our_member(pools: PoolFactory, tmp_path: Path) -> None:
    async with run_consul("127.0.24.131", tmp_path) as consul:
        tags = create_client_tags()
        ours = await start_client(pools, tags=tags, compress=True)
        assert await ours.gossip.join([consul.address]) == 1
        member = await ours.wait_for_event_about(MemberJoined, "consul")
        assert (member.tags["role"], member.tags["dc"], member.tags["bootstrap"]) == ("consul", "dc1", "1")
        assert (await consul.wait_for_member("ours", ALIVE))["Tags"] == tags
        # The leader adds our member to its catalog only if it considers the member alive.
        await consul.wait_for("/v1/health/node/ours", lambda checks: [check["Status"] for check in checks] == ["passing"])

        await consul.request("/v1/event/fire/deploy", "PUT", "from-consul")
        event = await ours.wait_for(lambda event: isinstance(event, UserEvent) and event.name == "consul:event:deploy")
        assert isinstance(event, UserEvent)
        assert msgpack.unpackb(event.payload)["p"] == b'"from-consul"'

        body = {"ID": str(uuid.uuid4()), "n": "release", "p": b"from-us", "v": 1}
        ours.gossip.send_user_event("consul:event:release", msgpack.packb(body, use_bin_type=True), False)
        events = await consul.wait_for("/v1/event/list?name=release", bool)
        assert base64.b64decode(events[0]["Payload"]) == b"from-us"

        await ours.gossip.leave()
        await consul.wait_for_member("ours", LEFT)
        await consul.wait_for("/v1/catalog/nodes", lambda nodes: [node["Node"] for node in nodes] == ["consul"])


async def test_killed_member_is_reported_as_failed(pools: PoolFactory, tmp_path: Path) -> None:
    async with run_consul("127.0.24.132", tmp_path) as consul:
        ours = await start_client(pools)
        await ours.gossip.join([consul.address])
        options = {
            "bind_address": "127.0.24.133",
            "port": 0,
            "timing": "LOCAL",
            "tags": create_client_tags(),
            "join": [consul.address],
        }
        async with MemberProcess.run(name="victim", **options) as victim:
            await consul.wait_for_member("victim", ALIVE)
            await ours.wait_for_event_about(MemberJoined, "victim")
            await victim.signal(signal.SIGKILL)
            await asyncio.gather(consul.wait_for_member("victim", FAILED), ours.wait_for_event_about(MemberFailed, "victim"))
        await consul.wait_for("/v1/health/node/victim", lambda checks: [check["Status"] for check in checks] == ["critical"])
        ours.gossip.force_leave("victim")
        await consul.wait_for_member("victim", LEFT)
        await consul.signal(signal.SIGKILL)
        await ours.wait_for_event_about(MemberFailed, "consul")


async def test_consul_server_can_leave_and_rejoin(pools: PoolFactory, tmp_path: Path) -> None:
    async with run_consul("127.0.24.134", tmp_path, leave_on_terminate=True, skip_leave_on_interrupt=True) as consul:
        ours = await start_client(pools, timing=WITHOUT_PERIODIC_PUSH_PULL)
        await ours.gossip.join([consul.address])
        await consul.wait_for_member("ours", ALIVE)
        await consul.signal(signal.SIGTERM)
        await ours.wait_for_event_about(MemberLeft, "consul")
        assert not [event for event in ours.events if isinstance(event, MemberFailed)]
        ours.events.clear()
        await consul.start()
        await ours.gossip.join([consul.address])
        await ours.wait_for_event_about(MemberJoined, "consul")
        await consul.wait_for_member("ours", ALIVE)


async def test_gossip_keys_can_be_rotated_from_either_side(pools: PoolFactory, tmp_path: Path) -> None:
    keys = [bytes(range(start, start + 32)) for start in (0, 50, 100)]
    texts = [base64.b64encode(key).decode() for key in keys]
    async with run_consul("127.0.24.135", tmp_path, encrypt=texts[0]) as consul:
        unencrypted = await start_client(pools, "unencrypted")
        with pytest.raises(JoinFailed):
            await unencrypted.gossip.join([consul.address])
        ours = await start_client(pools, keyring=[keys[0]])
        await ours.gossip.join([consul.address])
        await consul.wait_for_member("ours", ALIVE)

        for method, text in (("POST", texts[1]), ("PUT", texts[1]), ("DELETE", texts[0])):
            await consul.request("/v1/operator/keyring?relay-factor=1", method, {"Key": text})
        await ours.wait_for(lambda event: event == KeyringChanged([keys[1]]))

        for change in (ours.gossip.install_key, ours.gossip.use_key):
            result = await change(keys[2], relay_factor=1)
            assert (result.nodes, result.responses, result.errors) == (2, 2, 0)
        assert (await ours.gossip.remove_key(keys[1])).errors == 0
        rings = await consul.request("/v1/operator/keyring")
        (lan,) = [ring for ring in rings if not ring["WAN"]]
        assert (lan["Keys"], lan["NumNodes"]) == ({texts[2]: 2}, 2)
        assert (await consul.wait_for_member("ours", ALIVE))["Name"] == "ours"
        assert not [event for event in ours.events if isinstance(event, MemberFailed)]


async def test_consul_server_rejects_members_of_other_datacenters_and_duplicate_ids(pools: PoolFactory, tmp_path: Path) -> None:
    """The members have a different datacenter or the node ID of the Consul server."""
    async with run_consul("127.0.24.136", tmp_path) as consul:
        ours = await start_client(pools)
        await ours.gossip.join([consul.address])
        node_id = (await ours.wait_for_event_about(MemberJoined, "consul")).tags["id"]
        for name, tags in (("far", create_client_tags() | {"dc": "dc2"}), ("twin", create_client_tags(node_id))):
            rejected = await start_client(pools, name, tags=tags)
            await rejected.gossip.join([consul.address])
        event = {"ID": str(uuid.uuid4()), "n": "seen", "v": 1}
        ours.gossip.send_user_event("consul:event:seen", msgpack.packb(event), False)
        await consul.wait_for("/v1/event/list?name=seen", bool)
        assert {member["Name"] for member in await consul.request("/v1/agent/members")} == {"consul", "ours"}
        log = (tmp_path / "consul.log").read_text()
        assert "Member 'far' part of wrong datacenter 'dc2'" in log
        assert f"Member 'twin' has conflicting node ID '{node_id}' with this agent's ID" in log
