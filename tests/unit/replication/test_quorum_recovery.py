"""Recovery after the loss of a majority, with `operator recover` and with `peers.json`, on data directories of real servers."""

import asyncio
import io
import json
import logging
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from discovery.base.identifiers import Address, ServerId
from discovery.cli.commands.operator_recover import run
from discovery.raft.messages import Configuration, Server
from discovery.replication.peers_file import PEERS_FILE, InvalidPeersFile, read_peers_file
from discovery.replication.quorum_recovery import (
    RecoveryPlan,
    RecoveryRefused,
    Survivor,
    apply_plan,
    plan_recovery,
    read_survivor,
)
from discovery.replication.snapshots import SnapshotPolicy
from discovery.storage.errors import StorageError
from discovery.storage.files import INFO_FILE
from tests.framework.server_rig import NETWORK, Cluster, Node, start_cluster
from tests.framework.waiting import wait_until

OFTEN = SnapshotPolicy(threshold=20, interval=0.05, trailing=5)


def none_reachable(_server: Server) -> bool:
    return False


async def start_and_stop(cluster: Cluster, size: int, writes: int = 30) -> list[Node]:
    """Start a cluster, write some keys, and stop all servers."""
    nodes = await cluster.bootstrap(size)
    for number in range(writes):
        await nodes[0].put(f"k{number}", str(number).encode())
    await cluster.wait_for_replication()
    await asyncio.gather(*(node.stop() for node in nodes))
    for node in nodes:
        cluster.pool.reap(node.name)
    return nodes


async def check(cluster: Cluster, survivors: list[Node], writes: int = 30) -> None:
    """Start the survivors, and check their data, a new write and their Raft configuration."""
    await asyncio.gather(*(node.start() for node in survivors))
    leader = await cluster.leader()
    for number in range(writes):
        assert await leader.get(f"k{number}", require_consistent=True) == str(number).encode()
    assert await leader.put("after", b"1") is True
    await cluster.wait_for_replication()
    for node in survivors:
        assert await node.get("after", allow_stale=True) == b"1"
        assert set(node.server.replica.configuration.ids()) == {each.id for each in survivors}


# --- operator recover ---


@pytest.mark.parametrize(("size", "surviving"), [(3, 1), (5, 2), (2, 1)])
async def test_survivors_form_new_cluster(tmp_path: Path, size: int, surviving: int) -> None:
    async with start_cluster(tmp_path) as cluster:
        survivors = (await start_and_stop(cluster, size))[:surviving]
        status = await asyncio.to_thread(run, ["-yes", *(str(node.directory) for node in survivors)])
        assert status == 0
        await check(cluster, survivors)


async def test_survivor_with_snapshot_forms_new_cluster(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, snapshots=OFTEN) as cluster:
        survivors = (await start_and_stop(cluster, 3, writes=100))[:1]
        assert read_survivor(survivors[0].directory).snapshot_index > 20
        assert await asyncio.to_thread(run, ["-yes", str(survivors[0].directory)]) == 0
        await check(cluster, survivors, writes=100)


async def test_survivor_with_newest_log_is_chosen(tmp_path: Path) -> None:
    async with start_cluster(tmp_path) as cluster:
        nodes = await cluster.bootstrap(5)
        leader = await cluster.leader()
        behind, *others = [node for node in nodes if node is not leader]
        await cluster.wait_for_replication()
        await behind.stop()
        await leader.put("late", b"1")
        await cluster.wait_for_replication()
        await asyncio.gather(*(node.stop() for node in (leader, *others)))
        for node in nodes:
            cluster.pool.reap(node.name)
        survivors = [behind, others[0]]
        planned = plan_recovery([read_survivor(node.directory) for node in survivors], is_reachable=none_reachable)
        assert planned.best.id == others[0].id
        apply_plan(planned, datetime.now(UTC))
        await check(cluster, survivors, writes=0)
        assert await survivors[0].get("late") == b"1"


async def test_unchanged_survivors_cannot_elect_a_leader(tmp_path: Path) -> None:
    """They still have the old configuration, and thus no majority until the changed server starts."""
    async with start_cluster(tmp_path) as cluster:
        nodes = await start_and_stop(cluster, 5)
        best, other = nodes[:2]
        apply_plan(
            plan_recovery([read_survivor(best.directory), read_survivor(other.directory)], is_reachable=none_reachable),
            datetime.now(UTC),
        )
        await other.start()
        await asyncio.sleep(1.5)
        assert not other.server.replica.is_leader
        assert other.server.replica.is_uninitialized is False
        await best.start()
        leader = await cluster.leader()
        assert leader is best
        await wait_until(
            lambda: other.server.replica.configuration == best.server.replica.configuration,
            "the other server to learn the new configuration",
        )


async def test_recovery_is_refused_if_quorum_survives(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with start_cluster(tmp_path) as cluster:
        nodes = await start_and_stop(cluster, 3)
        before = [read_survivor(node.directory) for node in nodes]
        assert await asyncio.to_thread(run, ["-yes", *(str(node.directory) for node in nodes[:2])]) == 1
        assert "2 of 3 voters survive, which is a quorum" in capsys.readouterr().err
        assert [read_survivor(node.directory) for node in nodes] == before


async def test_recovery_is_refused_if_lost_servers_are_reachable(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with start_cluster(tmp_path) as cluster:
        nodes = await cluster.bootstrap(3)
        await nodes[0].stop()
        assert await asyncio.to_thread(run, ["-yes", str(nodes[0].directory)]) == 1
        stderr = capsys.readouterr().err
        assert "these are running: " in stderr
        assert nodes[1].address in stderr


async def test_recovery_is_refused_while_server_is_running(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        assert await asyncio.to_thread(run, ["-yes", str(cluster.nodes[0].directory)]) == 1
        assert "is in use by process" in capsys.readouterr().err


def test_recovery_is_refused_without_data_directory(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["-yes", str(tmp_path)]) == 1
    assert f"{tmp_path}: there is no raft/raft.db" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []
    assert run([]) == 1
    assert "At least one surviving server" in capsys.readouterr().err


async def test_recovery_saves_copy_of_previous_log(tmp_path: Path) -> None:
    async with start_cluster(tmp_path) as cluster:
        (survivor, *_) = await start_and_stop(cluster, 3)
        before = read_survivor(survivor.directory)
        copy = apply_plan(plan_recovery([before], is_reachable=none_reachable), datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC))
        assert copy.name == "before-recovery-20260102T030405Z"
        (copy / "raft").mkdir()
        saved = read_survivor(copy)
        assert (saved.id, saved.order, saved.term, saved.terms) == (before.id, before.order, before.term, before.terms)
        assert saved.configuration == before.configuration
        after = read_survivor(survivor.directory)
        assert after.last_index == before.last_index + 1
        assert after.configuration == Configuration(
            (Server(survivor.id, Address(survivor.address)),), before.configuration.cluster_id
        )
        assert after.configuration.cluster_id


async def test_second_recovery_is_refused(tmp_path: Path) -> None:
    async with start_cluster(tmp_path) as cluster:
        (survivor, *_) = await start_and_stop(cluster, 3)
        planned = plan_recovery([read_survivor(survivor.directory)], is_reachable=none_reachable)
        apply_plan(planned, datetime.now(UTC))
        with pytest.raises(RecoveryRefused, match="has changed since it was read"):
            apply_plan(planned, datetime.now(UTC))
        with pytest.raises(RecoveryRefused, match="1 of 1 voters survive, which is a quorum"):
            plan_recovery([read_survivor(survivor.directory)], is_reachable=none_reachable)
        await check(cluster, [survivor])


@pytest.mark.parametrize(("answer", "status"), [("yes\n", 0), ("no\n", 1), ("\n", 1)])
async def test_recovery_shows_plan_and_asks_for_confirmation(
    tmp_path: Path, answer: str, status: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async with start_cluster(tmp_path) as cluster:
        nodes = await start_and_stop(cluster, 3)
        before = read_survivor(nodes[0].directory)
        monkeypatch.setattr("sys.stdin", io.StringIO(answer))
        assert await asyncio.to_thread(run, [str(nodes[0].directory)]) == status
        output = capsys.readouterr()
        assert f"{before.last_term}/{before.last_index}" in output.out
        assert f"Any writes they acknowledged after index {before.last_index} (term {before.last_term}) are lost" in output.out
        assert all(node.id in output.out for node in nodes)
        changed = read_survivor(nodes[0].directory) != before
        assert changed == (status == 0)
        assert ("Nothing was changed" in output.err) == (status == 1)


async def test_recovery_prints_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with start_cluster(tmp_path) as cluster:
        nodes = await start_and_stop(cluster, 3)
        before = read_survivor(nodes[0].directory)
        directory = str(nodes[0].directory)
        assert await asyncio.to_thread(run, ["-format=json", directory]) == 1
        capsys.readouterr()
        for flags, done in ((["-dry-run"], False), (["-yes"], True)):
            assert await asyncio.to_thread(run, ["-format=json", *flags, directory]) == 0
            document = json.loads(capsys.readouterr().out)
            assert document["Done"] is done
            assert document["Kept"] == nodes[0].id
            assert {each["ID"] for each in document["Lost"]} == {nodes[1].id, nodes[2].id}
            assert document["Survivors"][0]["LastIndex"] == before.last_index
        assert read_survivor(nodes[0].directory).last_index == before.last_index + 1


async def test_recovery_accepts_remote_survivors_and_new_addresses(tmp_path: Path) -> None:
    async with start_cluster(tmp_path) as cluster:
        nodes = await start_and_stop(cluster, 5)
        best, other = nodes[:2]
        other.host = f"{NETWORK}.240"
        flags = ["-yes", "-survivor", other.id, "-address", f"{other.id}={other.address}", str(best.directory)]
        assert await asyncio.to_thread(run, flags) == 0
        await check(cluster, [best, other])


# --- Plans ---

FIVE = Configuration(tuple(Server(ServerId(name), Address(f"10.0.0.{number}:8300")) for number, name in enumerate("abcde", 1)))


def survivor(name: str, *terms: int, first: int = 1, snapshot: tuple[int, int] = (0, 0), **fields: Any) -> Survivor:
    """Return a survivor. `terms` are the terms of its log entries, and `snapshot` is (term, index)."""
    last_index = first - 1 + len(terms)
    return Survivor(
        directory=Path(name),
        id=ServerId(name),
        term=max((*terms, snapshot[0])),
        last_term=terms[-1] if terms else snapshot[0],
        last_index=last_index if terms else snapshot[1],
        snapshot_term=snapshot[0],
        snapshot_index=snapshot[1],
        first_index=first,
        terms=terms,
        configuration=FIVE,
        **fields,
    )


def make_plan(*survivors: Survivor, **options: Any) -> RecoveryPlan:
    return plan_recovery(survivors, is_reachable=options.pop("is_reachable", none_reachable), **options)


@pytest.mark.parametrize(
    ("first", "second", "best", "dropped"),
    [
        (survivor("a", 1, 1, 2), survivor("b", 1, 1, 2, 2), "b", ()),
        (survivor("a", 1, 1, 1, 1, 1), survivor("b", 1, 1, 3), "b", (("a", 3),)),
        (survivor("a", 1, 1, 2, 2), survivor("b", 1, 1, 2), "a", ()),
        (survivor("a", 3, 3, first=20, snapshot=(3, 19)), survivor("b", 3, first=21, snapshot=(3, 20)), "a", ()),
        (survivor("a", 2, 2, 2), survivor("b", snapshot=(2, 3), first=4), "a", ()),
    ],
)
def test_plan_uses_newest_log_and_drops_other_entries(
    first: Survivor, second: Survivor, best: str, dropped: tuple[tuple[str, int], ...]
) -> None:
    plan = make_plan(first, second)
    assert (plan.best.id, plan.dropped) == (best, dropped)
    assert [server.id for server in plan.lost] == ["c", "d", "e"]


def test_snapshot_contradicting_newest_log_is_refused() -> None:
    with pytest.raises(RecoveryRefused, match="has applied entry 5, which is not in the newest log"):
        make_plan(survivor("a", 1, 1, 9), survivor("b", snapshot=(2, 5), first=6))
    with pytest.raises(RecoveryRefused, match="has applied entry 2"):
        make_plan(survivor("a", 1, 1, 9), survivor("b", snapshot=(2, 2), first=3))


def test_duplicate_server_is_refused() -> None:
    with pytest.raises(RecoveryRefused, match="belong to the same server"):
        make_plan(survivor("a", 1), survivor("a", 1))


def test_server_outside_configuration_is_refused() -> None:
    with pytest.raises(RecoveryRefused, match="server x is not in the configuration of a"):
        make_plan(survivor("a", 1), other_survivors=["x"])


def test_quorum_of_survivors_and_reachable_servers_is_refused() -> None:
    alive = {"c"}
    with pytest.raises(RecoveryRefused, match="these are running: c"):
        make_plan(survivor("a", 1), survivor("b", 1), is_reachable=lambda server: server.id in alive)
    assert make_plan(survivor("a", 1), is_reachable=lambda server: server.id in alive).best.id == "a"


def test_chosen_survivor_becomes_voter() -> None:
    former = Configuration(
        (
            Server(ServerId("a"), Address("x:1"), voter=False),
            Server(ServerId("b"), Address("x:2")),
            Server(ServerId("c"), Address("x:3")),
            Server(ServerId("d"), Address("x:4")),
        )
    )
    first = survivor("a", 5)
    plan = make_plan(Survivor(**{name: getattr(first, name) for name in first.__struct_fields__} | {"configuration": former}))
    assert plan.configuration == Configuration((Server(ServerId("a"), Address("x:1"), voter=True),))


# --- peers.json ---


def write_peers(node: Node, content: object) -> Path:
    path = node.directory / PEERS_FILE
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return path


async def test_peers_file_on_every_survivor_forms_new_cluster(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with start_cluster(tmp_path) as cluster:
        survivors = (await start_and_stop(cluster, 5))[:2]
        peers = [{"id": node.id, "address": node.address, "non_voter": False} for node in survivors]
        paths = [write_peers(node, peers if node is survivors[0] else peers[::-1]) for node in survivors]
        with caplog.at_level(logging.INFO):
            await check(cluster, survivors)
        assert "found peers.json file, recovering Raft configuration..." in caplog.text
        assert "deleted peers.json file after successful recovery" in caplog.text
        assert not any(path.exists() for path in paths)
        await survivors[0].restart()
        assert await (await cluster.leader()).get("after") == b"1"


async def test_peers_file_may_contain_only_addresses(tmp_path: Path) -> None:
    async with start_cluster(tmp_path) as cluster:
        (only, *_) = await start_and_stop(cluster, 3)
        write_peers(only, [only.address])
        await check(cluster, [only])


async def test_peers_file_preserves_non_voter(tmp_path: Path) -> None:
    async with start_cluster(tmp_path) as cluster:
        first, second, _ = await start_and_stop(cluster, 3)
        peers = [{"id": first.id, "address": first.address}, {"id": second.id, "address": second.address, "non_voter": True}]
        for node in (first, second):
            write_peers(node, peers)
        second.tags = {"read_replica": "1"}
        await check(cluster, [first, second])
        assert first.voters() == {first.id}


async def test_invalid_peers_file_prevents_start(tmp_path: Path) -> None:
    async with start_cluster(tmp_path) as cluster:
        (only, *_) = await start_and_stop(cluster, 3)
        before = read_survivor(only.directory)
        path = write_peers(only, "[{")
        with pytest.raises(InvalidPeersFile, match=r"peers\.json") as raised:
            await only.start()
        assert isinstance(raised.value, StorageError), "the agent prints other errors with a traceback"
        assert path.exists()
        path.rename(path.with_suffix(".bad"))
        assert read_survivor(only.directory) == before


async def test_peers_file_from_before_first_start_is_deleted(tmp_path: Path) -> None:
    async with start_cluster(tmp_path) as cluster:
        node = cluster.add_node(expect=1)
        node.directory.mkdir()
        path = write_peers(node, [{"id": node.id, "address": node.address}])
        await node.start()
        await cluster.leader()
        assert not path.exists()
        assert "non_voter" in (node.directory / INFO_FILE).read_text()


async def test_peers_file_on_uninitialized_server_is_refused(tmp_path: Path) -> None:
    async with start_cluster(tmp_path) as cluster:
        node = await cluster.add_node(expect=3).start()
        await node.stop()
        write_peers(node, [{"id": node.id, "address": node.address}])
        with pytest.raises(InvalidPeersFile, match="never part of a cluster"):
            await node.start()
        (node.directory / PEERS_FILE).unlink()


NEW_ID = "adf4238a-882b-9ddc-4a9d-5b6758e4159e"
KNOWN = Configuration((Server(ServerId("a"), Address("x:1")), Server(ServerId("b"), Address("x:2"))))


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        ("", "Expecting value"),
        ("{}", "Expected `array`"),
        ("[]", "at least one voter"),
        ('[{"id": "a", "address": "x:1", "non_voter": true}]', "at least one voter"),
        ('[{"id": "a"}]', "missing required field `address`"),
        ('[{"id": "a", "address": 7}]', "Expected `str`"),
        ('[{"id": "", "address": "x:1"}]', "is not a UUID"),
        ('[{"id": "a", "address": "x:1"}, {"id": "a", "address": "x:2"}]', "unique"),
        ('[{"id": "a", "address": "x:1"}, {"id": "b", "address": "x:1"}]', "unique"),
        ('["x:3"]', "unknown address x:3"),
        ('["\udcff"]', "save the file as UTF-8"),
        pytest.param('[{"x": ' + "[" * 1_000_000, "nested too deeply", id="deep"),
        ('[{"id": "a", "address": "x:1"},]', "trailing comma"),
        ('[{"id": "a", "address": "10.0.0.1"}]', "not a host and port"),
        ('[{"id": "a", "address": "http://10.0.0.1:8300"}]', "not a host and port"),
        ('[{"id": "server-1", "address": "x:1"}]', "is not a UUID"),
        (f'[{{"id": "{NEW_ID}", "address": "x:1"}}]', "unknown id for this server's address x:1. Change it to a"),
    ],
)
def test_invalid_peers_file_is_refused(tmp_path: Path, content: str, problem: str) -> None:
    path = tmp_path / PEERS_FILE
    path.write_text(content, errors="surrogateescape")
    with pytest.raises(InvalidPeersFile, match=problem):
        read_peers_file(path, KNOWN, ServerId("a"))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    "entry",
    [
        {"ID": NEW_ID, "Node": "n", "Address": "[::1]:8300", "Leader": False, "Non_Voter": True},
        {"id": f"{NEW_ID}\n", "address": " [::1]:8300 ", "non-voter": True},
        {"id": NEW_ID.upper(), "address": "[::1]:8300", "NonVoter": True},
    ],
)
def test_peers_file_is_read_in_any_spelling(tmp_path: Path, entry: dict[str, object], encoding: str) -> None:
    path = tmp_path / PEERS_FILE
    path.write_text(json.dumps([{"id": "a\n", "address": "x:1", "non_voter": None}, entry]), encoding)
    expected = (KNOWN.servers[0], Server(ServerId(NEW_ID), Address("[::1]:8300"), voter=False))
    assert read_peers_file(path, KNOWN, ServerId("a")) == Configuration(expected)


def test_peers_file_may_give_the_own_address_to_another_survivor(tmp_path: Path) -> None:
    path = tmp_path / PEERS_FILE
    path.write_text('[{"id": "b", "address": "x:1"}]')
    assert read_peers_file(path, KNOWN, ServerId("a")).servers == (Server(ServerId("b"), Address("x:1")),)


def test_both_formats_of_peers_file(tmp_path: Path) -> None:
    path = tmp_path / PEERS_FILE
    path.write_text('[{"id": "b", "address": "y:2", "non_voter": true}, {"id": "a", "address": "y:1"}]')
    assert read_peers_file(path, KNOWN, ServerId("a")) == Configuration(
        (Server(ServerId("a"), Address("y:1")), Server(ServerId("b"), Address("y:2"), voter=False))
    )
    path.write_text('["x:2", "x:1"]')
    assert read_peers_file(path, KNOWN, ServerId("a")) == KNOWN
