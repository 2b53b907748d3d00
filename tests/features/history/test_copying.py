"""A new server copies the history, so that it survives the replacement of all servers."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.features.history.reading import copy_pages
from discovery.features.history.recording import copying
from discovery.model import feature
from tests.features.history.erasing import ACL, HISTORY, erase, has_leak, list_values, wait_for_pending, write
from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, running
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

SNAPSHOTS = '-hcl=raft_snapshot_threshold = 1 raft_snapshot_interval = "5s" raft_trailing_logs = 1'
COPIED = "history has been copied"


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because the tests change the code of the agents."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def add_server(cluster: Cluster, directory: Path, name: str, *flags: str) -> Agent:
    joins = [f"-retry-join={each.address}" for each in cluster.servers]
    cluster.servers.append(Agent(directory, name, "-server", *joins, *flags))
    return cluster.servers[-1].start().ready()


def read(agent: Agent, table: str, query: str = "") -> list[Any]:
    page = until(lambda: agent.http("GET", f"/v1/history/{table}?agent={agent.name}&after&limit=1000{query}"), "a history")
    rows: list[Any] = page["Rows"]
    return rows


def wait_for_log(agent: Agent, text: str) -> None:
    until(lambda: text in agent.log(), f"{agent.name} to log {text}", 200)


def slow_down(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copy_pages, "_PAGE_ROWS", 1)
    monkeypatch.setattr(copying, "_PAUSE_SECONDS", 1.0)


def test_history_survives_the_replacement_of_all_servers(tmp_path: Path) -> None:
    flags = (HISTORY, ACL, SNAPSHOTS)
    with running(Cluster(tmp_path, 3, flags=flags)) as cluster:
        first = cluster.servers[0]
        for status in ("passing", "critical", "passing"):
            check = {"Name": "c", "Status": status, "ServiceID": "db"}
            first.http(
                "PUT", "/v1/catalog/register", {"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "db"}, "Check": check}
            )
        first.http("PUT", "/v1/acl/policy", {"Name": "p"})
        write(cluster.servers, "config/a", b"1", b"2")
        write(cluster.servers, "secret/a", b"LEAKED", b"rotated")
        erase(first)
        wait_for_pending(first)
        for number, old in enumerate(list(cluster.servers), 4):
            until(lambda old=old: any(old.data_dir.glob("raft/snapshots/*")), "a snapshot")
            wait_for_log(add_server(cluster, tmp_path, f"s{number}", *flags), COPIED)
            write(cluster.servers, "config/a", b"%d" % (number - 1))
            old.http("PUT", "/v1/agent/leave")
            old.wait()
            cluster.servers.remove(old)
            cluster.leader()
        for agent in cluster.servers:
            assert [row["Status"] for row in read(agent, "checks", "&service=db")] == ["passing", "critical", "passing"]
            assert [row["Action"] for row in read(agent, "catalog", "&service=db")] == ["created"]
            assert len(read(agent, "objects", "&name=p")) == 1
            assert list_values(agent, "config/") == [b"1", b"2", b"3", b"4", b"5"]
            assert not any(row["AfterGap"] for row in read(agent, "kv", "&key=config/a"))
            assert (list_values(agent, "secret/"), has_leak(agent)) == ([b"rotated"], False)
            assert read(agent, "gaps") == []
        last = cluster.servers[-1]
        last.kill()
        last.start().ready()
        write(cluster.servers, "config/a", b"6")
        assert last.log().count("history is being copied") == 1


@pytest.mark.parametrize(
    "event", ["erasure", *(pytest.param(each, marks=pytest.mark.long) for each in ("erasure while stopped", "loss of the donor"))]
)
def test_interrupted_copy_starts_over_without_erased_values(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, event: str) -> None:
    slow_down(monkeypatch)
    versions = [b"%d" % number for number in range(15)]
    with running(Cluster(tmp_path, 3, flags=[HISTORY])) as cluster:
        old = list(cluster.servers)
        write(old, "secret/a", b"LEAKED", b"rotated")
        write(old, "config/a", *versions)
        new = add_server(cluster, tmp_path, "s4", HISTORY)
        until(lambda: has_leak(new), "a part of the copy", 100)
        page = new.http("GET", "/v1/history/kv?key=config/a")
        assert (page["Node"] != "s4", len(page["Rows"])) == (True, len(versions))
        if event == "loss of the donor":
            next(each for each in old if f"server={each.name}" in new.log().split("being copied")[1].splitlines()[0]).kill()
        else:
            if event == "erasure while stopped":
                new.kill()
            erase(old[0])
            wait_for_pending(old[0], "s4")
            if event == "erasure while stopped":
                new.start()
        wait_for_log(new, COPIED)
        assert len(read(new, "kv", "&key=config/a")) == len(versions)
        assert has_leak(new) == (event == "loss of the donor")
        if event != "loss of the donor":
            wait_for_pending(old[0])


def test_copy_has_only_the_keys_that_the_new_server_records(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, flags=[HISTORY])) as cluster:
        write(cluster.servers, "config/a", b"1", b"2")
        write(cluster.servers, "secret/a", b"LEAKED")
        new = add_server(cluster, tmp_path, "s2", '-hcl=history { retention = "1d" kv_prefixes = ["config/", "other/"] }')
        wait_for_log(new, COPIED)
        write([new], "other/a", b"3")
        assert (list_values(new, ""), has_leak(new)) == ([b"1", b"2", b"3"], False)
        assert [gap["Reason"] for gap in read(new, "gaps")] == ["kv_prefixes_changed"]


def test_server_records_by_itself_if_every_copy_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    read_page = copy_pages.read_page
    monkeypatch.setattr(copy_pages, "read_page", lambda *arguments: replace(read_page(*arguments), file_id=""))
    with running(Cluster(tmp_path, 1, flags=[HISTORY])) as cluster:
        write(cluster.servers, "config/a", b"1")
        new = add_server(cluster, tmp_path, "s2", HISTORY)
        wait_for_log(new, "history could not be copied")
        write([new], "config/a", b"2")


def test_older_server_is_not_asked_and_does_not_prevent_the_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    encode = feature.Schema.encode_capabilities
    with running(Cluster(tmp_path, 1, flags=[HISTORY])) as cluster:
        write(cluster.servers, "config/a", b"1", b"2")
        with monkeypatch.context() as patch:
            patch.setattr(feature.Schema, "encode_capabilities", lambda schema: encode(schema).replace(" copy ", " "))
            wait_for_log(add_server(cluster, tmp_path, "a-older", HISTORY), COPIED)
        called = []
        call = copying.Copier._call
        monkeypatch.setattr(copying.Copier, "_call", lambda *args: called.append(args[1].name) or call(*args))
        new = add_server(cluster, tmp_path, "s3", HISTORY)
        wait_for_log(new, COPIED)
        assert (set(called), len(read(new, "kv"))) == ({"s1"}, 2)
