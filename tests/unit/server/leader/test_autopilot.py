"""Autopilot on real servers, and changes of the Raft configuration by operators."""

import asyncio
import contextlib
from collections.abc import Coroutine
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import Address, ServerId
from discovery.model.records import AutopilotConfig, RaftServer
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.raft.messages import Heartbeat, Message
from discovery.server.leader import autopilot
from discovery.server.leader.autopilot import DEFAULTS
from discovery.syntax.duration import Duration
from discovery.telemetry.statsd import LineEncoder
from tests.framework.server_rig import ALIVE, FAILED, NETWORK, Cluster, Node, node_id, start_cluster
from tests.framework.waiting import wait_until

SHORT_INTERVALS: dict[str, Any] = {"autopilot_interval": 0.2, "server_health_interval": 0.1}
LEADER_GAUGES = {
    *("autopilot_healthy", "autopilot_failure_tolerance", "raft_leader_dispatchNumLogs", "raft_commit_stalled_seconds"),
    *("session_ttl_active", "ranges_count", "ranges_unhealthy", "ranges_without_leader", "ranges_size_bytes"),
    "state_differing_servers",
}


def settings(**changes: Any) -> AutopilotConfig:
    short_times = {"server_stabilization_time": Duration.from_seconds(0.3), "last_contact_threshold": Duration.from_seconds(2)}
    return msgspec.structs.replace(DEFAULTS, **short_times, **changes)


@pytest.fixture(autouse=True)
def short_dead_server_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(autopilot, "DEAD_SERVER_TIMEOUT", 0.5)


async def health(node: Node) -> r.OperatorHealthReply:
    reply: r.OperatorHealthReply = await node.call(methods.OPERATOR_SERVER_HEALTH, r.DCSpecificRequest())
    return reply


async def state(node: Node) -> r.AutopilotState:
    reply: r.AutopilotState = await node.call(methods.OPERATOR_AUTOPILOT_STATE, r.DCSpecificRequest())
    return reply


async def set_zone(node: Node, zone: str) -> None:
    """Register the node metadata `zone`, as the agent of the server does."""
    leader = await node.cluster.leader()
    request = r.RegisterRequest(node=node.name, id=node.id, address=node.host, node_meta={"zone": zone})
    await leader.call(methods.CATALOG_REGISTER, request)


async def start_three_zones(cluster: Cluster) -> list[Node]:
    """Start two servers in zone a, two in b and one in c."""
    nodes = await cluster.bootstrap(5)
    # The leader's first registration of a server would overwrite a zone that is not applied yet.
    await cluster.wait_for_reconciliation()
    for node, zone in zip(nodes, "aabbc", strict=True):
        await set_zone(node, zone)
    return nodes


async def wait_for_voters(cluster: Cluster, expected: set[str]) -> None:
    leader = await cluster.leader()
    await wait_until(lambda: leader.voters() == expected, f"the voters to be {sorted(expected)}")


# --- Voters ---


async def test_new_server_becomes_voter_when_stable(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, autopilot=settings(), **SHORT_INTERVALS) as cluster:
        leader = await cluster.leader()
        new = await cluster.add_node().start()
        await wait_until(
            lambda: leader.server.replica.configuration.get(ServerId(new.id)) is not None, "the new server to be added"
        )
        assert new.id not in leader.voters()
        loop = asyncio.get_running_loop()
        added = loop.time()
        await wait_until(lambda: new.id in leader.voters(), "the new server to become a voter")
        assert loop.time() - added >= 0.2


async def test_promotion_does_not_wait_for_the_periodic_pass(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, autopilot=settings(), autopilot_interval=3600, server_health_interval=0.1) as cluster:
        leader = await cluster.leader()
        new = await cluster.add_node().start()
        await wait_for_voters(cluster, {leader.id, new.id})


async def test_read_replica_does_not_become_voter(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, autopilot=settings(), **SHORT_INTERVALS) as cluster:
        leader = await cluster.leader()
        replica = await cluster.add_node(read_replica="1").start()
        other = await cluster.add_node().start()
        await wait_until(lambda: other.id in leader.voters(), "the other server to become a voter")
        assert replica.id not in leader.voters()
        reported = (await state(leader)).servers[replica.id]
        assert (reported.read_replica, reported.node_type, reported.status) == (True, "read-replica", "non-voter")


async def test_leader_that_becomes_read_replica_loses_its_vote(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, autopilot=settings(), **SHORT_INTERVALS) as cluster:
        leader = await cluster.wait_for_reconciliation()
        others = {node.id for node in await cluster.followers()}
        leader.tags = {"read_replica": "1"}
        cluster.pool.put(leader.member())
        await wait_until(lambda: leader.voters() == others, "the former leader to be demoted")


async def test_standby_replaces_failed_voter_of_its_zone(tmp_path: Path) -> None:
    async with start_cluster(
        tmp_path, autopilot=settings(redundancy_zone_tag="zone", cleanup_dead_servers=False), **SHORT_INTERVALS
    ) as cluster:
        await start_three_zones(cluster)
        leader = await cluster.leader()
        await wait_until(lambda: len(leader.voters()) == 3, "one voter in each zone")
        zones = (await state(leader)).redundancy_zones
        assert zones is not None
        assert {zone: len(each.servers) for zone, each in zones.items()} == {"a": 2, "b": 2, "c": 1}
        assert {zone: len(each.voters) for zone, each in zones.items()} == {"a": 1, "b": 1, "c": 1}
        zone_of = dict(zip((node.id for node in cluster.nodes), "aabbc", strict=True))
        victim = next(
            node for node in cluster.nodes if node.id in leader.voters() and node is not leader and zone_of[node.id] != "c"
        )
        standby = next(node for node in cluster.nodes if zone_of[node.id] == zone_of[victim.id] and node is not victim)
        await victim.stop(FAILED)
        await wait_until(lambda: standby.id in leader.voters() and victim.id not in leader.voters(), "the standby to take over")
        assert len(leader.voters()) == 3


async def test_five_servers_survive_loss_of_a_zone(tmp_path: Path) -> None:
    async with start_cluster(
        tmp_path, autopilot=settings(redundancy_zone_tag="zone", cleanup_dead_servers=False), **SHORT_INTERVALS
    ) as cluster:
        nodes = await start_three_zones(cluster)
        leader = await cluster.leader()
        await wait_until(lambda: len(leader.voters()) == 3, "one voter in each zone")
        await leader.put("a", b"1")
        lost = nodes[:2]
        await asyncio.gather(*(node.stop(FAILED) for node in lost))
        survivor = nodes[4]
        assert await survivor.get("a") == b"1"
        await wait_for_voters(cluster, {node.id for node in nodes[2:]})
        leader = await cluster.leader()
        another = next(node for node in nodes[2:] if node is not leader)
        await another.stop(FAILED)
        assert await leader.put("b") is True


# --- Removal of dead servers ---


async def test_dead_server_is_removed_from_raft(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, autopilot=settings(), **SHORT_INTERVALS) as cluster:
        leader = await cluster.leader()
        dead = (await cluster.followers())[0]
        await dead.stop(FAILED)
        await wait_until(lambda: dead.id not in leader.voters(), "the dead server to be removed")
        assert len(leader.voters()) == 2


async def test_healthy_majority_has_leader_after_failures_in_turn(tmp_path: Path) -> None:
    """The second server fails before the first one is back. `min_quorum` has its default for three servers."""
    async with start_cluster(tmp_path, 3, autopilot=settings(min_quorum=3), **SHORT_INTERVALS) as cluster:
        leader = await cluster.wait_for_reconciliation()
        first, second = await cluster.followers()
        await first.stop(FAILED)
        await wait_until(lambda: leader.server.autopilot.refusal, "autopilot to decide on the dead server")
        assert len(leader.voters()) == 3
        await second.stop(FAILED)
        await first.start()
        await wait_until(lambda: first.server.replica.known_leader, "a leader")
        assert await first.put("key") is True


async def test_dead_server_is_removed_when_replaced(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, autopilot=settings(min_quorum=3), **SHORT_INTERVALS) as cluster:
        leader = await cluster.leader()
        dead = (await cluster.followers())[0]
        await dead.stop(FAILED)
        new = await cluster.add_node().start()
        await wait_until(lambda: new.id in leader.voters() and dead.id not in leader.voters(), "the new server to replace it")
        assert len(leader.voters()) == 3


async def test_dead_server_remains_without_cleanup(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, autopilot=settings(cleanup_dead_servers=False), **SHORT_INTERVALS) as cluster:
        leader = await cluster.leader()
        dead = (await cluster.followers())[0]
        await dead.stop(FAILED)
        await wait_until(lambda: not _healthy(leader, dead), "the failure to be noticed")
        await asyncio.sleep(1)
        assert dead.id in leader.voters()


def _healthy(leader: Node, of: Node) -> bool:
    return next(each.status.healthy for each in leader.server.autopilot.observe(leader.server.store) if each.server.id == of.id)


async def test_server_with_contact_in_raft_is_not_dead(tmp_path: Path) -> None:
    """Gossip may miss a server whose UDP packets are filtered, or all servers right after its start on the leader."""
    async with start_cluster(tmp_path, 3, autopilot=settings(), **SHORT_INTERVALS) as cluster:
        leader = await cluster.leader()
        failed, missing = await cluster.followers()
        cluster.pool.set_status(failed.name, FAILED)
        cluster.pool.members.pop(missing.name)
        await asyncio.sleep(1.5)
        assert leader.voters() == {node.id for node in cluster.nodes}


async def test_dead_server_unknown_to_gossip_is_removed(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, autopilot=settings(), **SHORT_INTERVALS) as cluster:
        leader = await cluster.leader()
        dead = (await cluster.followers())[0]
        await dead.stop(ALIVE)
        cluster.pool.members.pop(dead.name)
        await wait_until(lambda: dead.id not in leader.voters(), "the unknown server to be removed")


# --- API ---


async def test_health_and_state_report_failed_server(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, autopilot=settings(cleanup_dead_servers=False), **SHORT_INTERVALS) as cluster:
        leader = await cluster.wait_for_reconciliation()
        follower, failing = await cluster.followers()
        report = await health(follower)
        assert (report.healthy, report.failure_tolerance) == (True, 1)
        row = next(each for each in report.servers if each.leader)
        assert (row.id, row.name, row.address) == (leader.id, leader.name, leader.address)
        assert (row.serf_status, row.version, row.last_contact, row.voter) == ("alive", "1.8.7", "0s", True)
        assert row.last_term == leader.server.replica.term
        assert row.last_index == leader.server.replica.last_index
        await failing.stop(FAILED)
        report = await health(follower)
        assert (report.healthy, report.failure_tolerance) == (False, 0)
        row = next(each for each in report.servers if each.id == failing.id)
        assert (row.healthy, row.serf_status, row.last_contact) == (False, "failed", "-1ns")
        reported = await state(follower)
        assert (reported.leader, sorted(reported.voters)) == (leader.id, sorted(node.id for node in cluster.nodes))
        assert {each.status for each in reported.servers.values()} == {"leader", "voter"}
        assert leader.metrics.autopilot_healthy.value == 0
        document = msgspec.json.decode(msgspec.json.encode(reported))
        assert {"Healthy", "FailureTolerance", "OptimisticFailureTolerance", "Servers", "Leader", "Voters"} <= document.keys()
        assert "RedundancyZones" not in document


async def test_lagging_follower_is_unhealthy(tmp_path: Path) -> None:
    limits = msgspec.structs.replace(settings(max_trailing_logs=5), last_contact_threshold=Duration.from_seconds(3600))
    async with start_cluster(tmp_path, 3, autopilot=limits, **SHORT_INTERVALS) as cluster:
        leader = await cluster.leader()
        slow = (await cluster.followers())[0]
        with slow.isolated():
            for number in range(8):
                await leader.put(f"k{number}")
            # Entries count when a heartbeat after them is overdue, long before the threshold for the last contact.
            await wait_until(lambda: not _healthy(leader, slow), "the follower to be unhealthy")
        await wait_until(lambda: _healthy(leader, slow), "the follower to catch up")


async def test_stored_settings_take_precedence_over_options(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, autopilot=settings(max_trailing_logs=99)) as cluster:
        (only,) = cluster.nodes
        await wait_until(lambda: only.server.store.autopilot.get().value is not None, "the first settings")
        stored: AutopilotConfig = await only.call(methods.OPERATOR_AUTOPILOT_GET_CONFIGURATION, r.DCSpecificRequest())
        assert stored.max_trailing_logs == 99
        cluster.options["autopilot"] = settings(max_trailing_logs=1)
        await only.restart()
        await cluster.leader()
        stored = await only.call(methods.OPERATOR_AUTOPILOT_GET_CONFIGURATION, r.DCSpecificRequest())
        assert stored.max_trailing_logs == 99
        changed = msgspec.structs.replace(stored, min_quorum=3)
        assert (
            await only.call(methods.OPERATOR_AUTOPILOT_SET_CONFIGURATION, r.AutopilotSetRequest(config=changed, cas=True)) is True
        )
        assert (
            await only.call(methods.OPERATOR_AUTOPILOT_SET_CONFIGURATION, r.AutopilotSetRequest(config=changed, cas=True))
            is False
        )
        assert only.server.autopilot.get_settings(only.server.store).min_quorum == 3


# --- Raft configuration ---


async def test_raft_configuration_lists_all_servers(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader, follower = await cluster.leader(), (await cluster.followers())[0]
        for request in (r.DCSpecificRequest(), r.DCSpecificRequest(allow_stale=True)):
            reply: r.RaftConfigurationResponse = await follower.call(methods.OPERATOR_RAFT_GET_CONFIGURATION, request)
            expected = [
                RaftServer(
                    id=node.id, node=node.name, address=node.address, leader=node is leader, protocol_version="3", voter=True
                )
                for node in cluster.nodes
            ]
            servers = sorted(reply.servers, key=lambda each: each.id)
            assert [msgspec.structs.replace(each, last_index=0) for each in servers] == expected
            # Only the leader knows the positions in the log.
            assert request.allow_stale or any(each.leader and each.last_index > 0 for each in servers)


@pytest.mark.parametrize("by", ["id", "address"])
async def test_operator_removes_peer(tmp_path: Path, by: str) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        victim, other = await cluster.followers()
        await cluster.wait_for_reconciliation()
        cluster.pool.members.pop(victim.name)
        cluster.pool.listeners.remove(victim.server)
        method = methods.OPERATOR_RAFT_REMOVE_PEER_BY_ID if by == "id" else methods.OPERATOR_RAFT_REMOVE_PEER_BY_ADDRESS
        await other.call(method, r.RaftRemovePeerRequest(**{by: getattr(victim, by)}))
        assert leader.voters() == {leader.id, other.id}
        cluster.pool.listeners.append(victim.server)
        with pytest.raises(DiscoveryError, match="was not found in the Raft configuration"):
            await other.call(method, r.RaftRemovePeerRequest(**{by: getattr(victim, by)}))


async def test_operator_removes_leader(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        old = await cluster.leader()
        cluster.pool.members.pop(old.name)
        cluster.pool.listeners.remove(old.server)
        await old.call(methods.OPERATOR_RAFT_REMOVE_PEER_BY_ID, r.RaftRemovePeerRequest(id=old.id))
        new = await cluster.leader(other_than=old)
        await wait_until(lambda: old.id not in new.voters(), "the removal")
        await new.put("a")


async def test_removed_leader_returns_results_of_committed_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader steps down before it has applied the writes, because here each pass of apply processes only one entry."""
    async with start_cluster(tmp_path, 3) as cluster:
        old = await cluster.wait_for_reconciliation()
        monkeypatch.setattr("discovery.replication.applier.APPLY_BUDGET", 0.0)
        cluster.pool.members.pop(old.name)
        cluster.pool.listeners.remove(old.server)
        with contextlib.ExitStack() as isolation:
            for each in await cluster.followers():
                isolation.enter_context(each.isolated())
            write = await _start_proposal(old, old.put("a"))
            removal = await _start_proposal(
                old, old.call(methods.OPERATOR_RAFT_REMOVE_PEER_BY_ID, r.RaftRemovePeerRequest(id=old.id))
            )
        assert await write is True
        await removal
        assert await (await cluster.leader(other_than=old)).get("a") == b"v"


async def _start_proposal(leader: Node, request: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    """Start a request, and return its task when the command is in the leader's log."""
    before = leader.server.replica.last_index
    task = asyncio.create_task(request)
    await wait_until(lambda: leader.server.replica.last_index > before, "the entry in the log")
    return task


async def test_operator_transfers_leadership(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        old, target = await cluster.leader(), (await cluster.followers())[0]
        reply: r.TransferLeaderResponse = await target.call(
            methods.OPERATOR_TRANSFER_LEADER, r.TransferLeaderRequest(id=target.id)
        )
        assert reply.success
        assert await cluster.leader() is target
        await old.call(methods.OPERATOR_TRANSFER_LEADER, r.TransferLeaderRequest())
        assert await cluster.leader(other_than=target) is not target


async def test_impossible_leadership_transfer_is_refused(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        with pytest.raises(DiscoveryError, match='id "unknown" was not found in the Raft configuration'):
            await leader.call(methods.OPERATOR_TRANSFER_LEADER, r.TransferLeaderRequest(id="unknown"))
        with pytest.raises(DiscoveryError, match="is not another voter"):
            await leader.call(methods.OPERATOR_TRANSFER_LEADER, r.TransferLeaderRequest(id=leader.id))
        silent = (await cluster.followers())[0]
        with silent.isolated():
            await leader.put("a")
            with pytest.raises(DiscoveryError, match="leadership transfer timeout"):
                await leader.call(methods.OPERATOR_TRANSFER_LEADER, r.TransferLeaderRequest(id=silent.id))
        assert leader.server.replica.is_leader
        assert await leader.put("b") is True


async def test_concurrent_membership_changes_run_in_sequence(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        replica = only.server.replica
        await asyncio.gather(
            *(
                replica.changes.add_server(ServerId(node_id(900 + number)), Address(f"{NETWORK}.251:{number + 1}"), voter=False)
                for number in range(5)
            )
        )
        assert len(replica.configuration.servers) == 6


async def test_configuration_request_waits_for_first_settings(tmp_path: Path) -> None:
    async with start_cluster(tmp_path) as cluster:
        node = await cluster.add_node(expect=1).start()
        assert node.server.store.autopilot.get().value is None
        configuration = await node.call(methods.OPERATOR_AUTOPILOT_GET_CONFIGURATION, r.DCSpecificRequest())
        assert configuration is not None
        assert configuration == node.server.store.autopilot.get().value


async def test_entries_in_flight_do_not_make_a_distant_server_unhealthy(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, autopilot=settings(max_trailing_logs=3)) as cluster, asyncio.timeout(20):
        leader, distant = await cluster.wait_for_reconciliation(), (await cluster.followers())[0]
        replica, send = leader.server.replica, distant.server.replica._send
        loop, receive = asyncio.get_running_loop(), distant.server.replica.receive

        def receive_heartbeats(messages: list[Message]) -> None:
            receive([message for message in messages if isinstance(message, Heartbeat)])

        async def write_until(*, is_healthy: bool) -> None:
            while True:
                await leader.put("a")
                health = leader.server.autopilot.get_health(leader.server.store)
                (server,) = (each for each in health.servers or () if each.id == distant.id)
                if replica.last_index - server.last_index > 10 and server.healthy == is_healthy and server.last_index > start:
                    return

        start = replica.last_index + 10
        with mock.patch.object(distant.server.replica, "_send", lambda *frame: loop.call_later(1.0, send, *frame)):
            await write_until(is_healthy=True)
        with mock.patch.object(distant.server.replica, "receive", receive_heartbeats):
            await write_until(is_healthy=False)


def list_leader_gauges(node: Node) -> list[set[str]]:
    """Return which gauges of the leader a server reports as JSON, to Prometheus and to StatsD."""
    outputs = (
        str(node.metrics.as_json(sees_service=None)["Gauges"]),
        "".join(line for line in node.metrics.as_prometheus(sees_service=None).decode().splitlines() if not line.startswith("#")),
        str(list(LineEncoder(node.metrics, None).encode_changes())),
    )
    return [{name for name in LEADER_GAUGES if name in output.replace(".", "_")} for output in outputs]


async def test_only_present_leader_reports_its_gauges(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        first = await cluster.wait_for_reconciliation()
        second = (await cluster.followers())[0]
        assert list_leader_gauges(second) == [set()] * 3
        assert list_leader_gauges(first) == [LEADER_GAUGES] * 3
        await first.server.replica.transfer_leadership(second.id)
        await wait_until(lambda: list_leader_gauges(second) == [LEADER_GAUGES] * 3, "the gauges of the new leader")
        assert list_leader_gauges(first) == [set()] * 3


async def test_server_without_leader_reports_autopilot_in_all_formats(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        survivor = await cluster.wait_for_reconciliation()
        for follower in await cluster.followers():
            await follower.stop()
        expected = [{"autopilot_healthy", "autopilot_failure_tolerance"}] * 3
        await wait_until(lambda: list_leader_gauges(survivor) == expected, "the gauges of an outage")
        assert survivor.metrics.autopilot_healthy.value == survivor.metrics.autopilot_failure_tolerance.value == 0
