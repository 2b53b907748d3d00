"""Erased values leave all histories: also those that are stopped, cut off or new, and after restores."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from tests.features.history.erasing import ACL, HISTORY, erase, has_leak, list_values, wait_for_pending, write
from tests.framework.agents import HTTP_PORT, SEEDS, BackEnd, Cluster, run_agent, running
from tests.framework.command_line import run_in_process
from tests.framework.features.ranges import RangeCluster, run_ranges
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until

SINGLE: Final = ("-server", "-bootstrap")


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because real processes have no faults of links."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def test_absent_recorders_are_named_and_erase_when_they_return(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, clients=3, flags=[HISTORY, ACL])
    (server,), (stopped, cut_off, lost) = cluster.servers, cluster.clients
    with running(cluster):
        backup = server.http("GET", "/v1/snapshot")
        write(cluster.agents, "config/a", b"1", b"2")
        write(cluster.agents, "secret/a", b"LEAKED-1")
        assert all(map(has_leak, cluster.agents))
        stopped.kill()
        lost.kill()
        current_links().silence([cut_off], [server])
        write([server], "secret/a", b"LEAKED-2", b"rotated")
        assert erase(server).code == 1
        wait_for_pending(server, "c1", "c2", "c3")
        assert not has_leak(server)

        server.http("PUT", "/v1/snapshot", backup)
        server.kill()
        stopped.start()
        server.start().ready()
        wait_for_pending(server, "c2", "c3")
        result = erase(server, "-check")
        assert (result.code, "serve the values: c2, c3\n" in result.err) == (1, True)
        current_links().heal_all()
        wait_for_pending(server, "c3")
        erase(server, "-forget=c3")
        wait_for_pending(server)
        assert "on: c1, c2, s1\n" in erase(server, "-check").out

        lost.start().ready()
        for agent in cluster.agents:
            assert until(partial(list_values, agent, "config/"), "the values")[:2] == [b"1", b"2"]
            assert (list_values(agent, "secret/"), has_leak(agent)) == ([], False)


def test_restarted_recorder_shows_no_value_until_it_knows_the_erasures(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=[HISTORY])) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        write([client], "secret/a", b"LEAKED")
        client.kill()
        server.http("DELETE", "/v1/kv/secret/a")
        erase(server, "-forget=c1")
        server.kill()
        client.start()
        status, _, body = until(lambda: client.status_of("GET", "/v1/history/kv"), "a response")
        assert (status, b"applied the leader's erasures" in body) == (500, True)
        assert client.http("GET", "/v1/history/checks")["Rows"]
        server.start()
        assert until(lambda: client.http("GET", "/v1/history/kv"), "the values")["Rows"] == []
        assert not has_leak(client)


@pytest.mark.long
def test_values_do_not_return_from_the_feeds_of_ranges(tmp_path: Path) -> None:
    cluster = RangeCluster(tmp_path, 3, clients=1, flags=[HISTORY])
    server, (behind,) = cluster.servers[0], cluster.clients
    with run_ranges(cluster, "secret/ranged/"):
        keys = ("secret/a", "secret/ranged/a")
        for key in keys:
            write(cluster.agents, key, b"LEAKED-1")
        behind.kill()
        for key in keys:
            write(cluster.servers, key, b"LEAKED-2", b"rotated")
            write(cluster.servers, f"{key}-deleted", b"LEAKED-3")
            server.http("DELETE", f"/v1/kv/{key}-deleted")
        server.put("config/a", b"meanwhile")
        cursor = server.http("GET", "/v1/history/kv?after")["Cursor"]
        erase(server)
        wait_for_pending(server, "c1")
        assert server.http("GET", f"/v1/history/kv?after={cursor}")["Reset"]
        behind.start().ready()
        with run_agent(tmp_path, "new", HISTORY, f"-retry-join={server.address}") as new:
            agents = [*cluster.agents, new]
            until(lambda: all(list_values(each, "secret/") == [b"rotated"] * 2 for each in agents), "the current values")
            for key in keys:
                write(agents, key, b"later")
            for agent in agents:
                assert list_values(agent, "secret/") == [b"rotated", b"rotated", b"later", b"later"]
                assert (list_values(agent, "config/"), has_leak(agent)) == ([b"meanwhile"], False)


def test_erasure_reaches_another_datacenter(tmp_path: Path) -> None:
    with (
        run_agent(tmp_path, "far", *SINGLE, "-datacenter=dc2", HISTORY) as far,
        run_agent(tmp_path, "near", *SINGLE, f"-retry-join-wan={far.address}", HISTORY) as near,
    ):
        for agent in (near, far):
            write([agent], "secret/a", b"LEAKED", b"rotated")
        until(lambda: near.http("GET", "/v1/catalog/nodes?dc=dc2"), "the other datacenter")
        erase(near, "-datacenter=dc2")
        until(lambda: "on: far\n" in erase(near, "-datacenter=dc2", "-check").out, "the erasure")
        assert (has_leak(near), has_leak(far)) == (True, False)


@pytest.mark.parametrize("remaining", ['"config/"', ""])
def test_values_of_an_absent_prefix_are_hidden_until_it_returns_or_is_erased(tmp_path: Path, remaining: str) -> None:
    with run_agent(tmp_path, "server", *SINGLE, HISTORY) as agent:
        flags, narrow = agent.flags, f'-hcl=history {{ retention = "1d" kv_prefixes = [{remaining}] }}'

        def restart(history: str) -> None:
            agent.kill()
            agent.flags = tuple(history if flag == HISTORY else flag for flag in flags)
            agent.start().ready()

        write([agent], "config/a", b"1", b"2")
        write([agent], "secret/a", b"LEAKED", b"LEAKED too")
        cursor = agent.http("GET", "/v1/history/kv?after")["Cursor"]
        restart(narrow)
        assert list_values(agent, "") == ([b"1", b"2"] if remaining else [])
        assert agent.http("GET", f"/v1/history/kv?after={cursor}")["Reset"]
        until(lambda: "history erase -recurse" in agent.log(), "the warning")
        agent.put("secret/a", b"unseen")
        restart(HISTORY)
        until(lambda: list_values(agent, "secret/") == [b"LEAKED", b"LEAKED too", b"unseen"], "the old versions")
        assert agent.http("GET", "/v1/history/kv?key=secret/a")["Rows"][0]["AfterGap"]
        restart(narrow)
        erase(agent)
        wait_for_pending(agent)
        assert not has_leak(agent)
        restart(narrow)
        until(lambda: "No agent" in erase(agent).out, "the new report")


def test_raised_limits_outlive_their_settings(tmp_path: Path) -> None:
    with run_agent(tmp_path, "server", *SINGLE, HISTORY, "-hcl=history { max_rows = 2000000 max_bytes = 900000000 }") as agent:
        agent.kill()
        agent.flags = tuple(flag for flag in agent.flags if "max_rows" not in flag)
        agent.start().ready()
        assert "setting=history.max_rows value=2000000" in agent.log()
        assert "setting=history.max_bytes value=900000000" in agent.log()


@pytest.mark.parametrize("limit", ["max_rows", "max_bytes"])
def test_corrupt_limit_deletes_no_history(tmp_path: Path, limit: str) -> None:
    with run_agent(tmp_path, "server", *SINGLE, HISTORY) as agent:
        write([agent], "config/a", b"1", b"2")
        agent.kill()
        (agent.data_dir / f"history.{limit}.limit").write_bytes(b"\0\0\0")
        agent.start().ready()
        write([agent], "config/a", b"3")
        assert list_values(agent, "config/") == [b"1", b"2", b"3"]
        assert f"no limit applies; set it explicitly: setting=history.{limit}" in agent.log()


def test_command_names_the_server_that_records_a_key(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, flags=['-hcl=history { retention = "1d" }'])
    first, second, _ = cluster.servers
    second.flags += (HISTORY,)
    with running(cluster):
        write([second], "config/a", b"1")
        for command in ("history", "rollback"):
            ask = partial(run_in_process, "kv", command, address=f"{first.address}:{HTTP_PORT}", variables={})
            assert f"add -agent={second.name}." in ask("config/a").err
            assert "add a prefix" in ask("other").err


def test_token_cannot_hide_a_recorder_of_keys_that_it_cannot_read(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=[ACL])) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        rules = " ".join(f'{name} {{ policy = "read" }}' for name in ('node_prefix ""', 'service_prefix ""', 'key_prefix "c"'))
        server.http("PUT", "/v1/acl/policy", {"Name": "narrow", "Rules": f'{rules} operator = "read"'})
        token = server.http("PUT", "/v1/acl/token", {"Policies": [{"Name": "narrow"}]})["SecretID"]
        narrow = f'-hcl=history {{ retention = "1d" kv_prefixes = ["c"] }} acl {{ tokens {{ history = "{token}" }} }}'
        flags = client.flags
        for flag, key in ((HISTORY, "secret/a"), (narrow, "c")):
            client.kill()
            client.flags = (*flags, flag)
            write([client.start().ready()], key, b"1")
        assert "serve the values: c1\n" in erase(server).err


def test_file_of_a_development_build_is_refused_until_it_is_moved(tmp_path: Path) -> None:
    with run_agent(tmp_path, "server", *SINGLE, HISTORY) as agent:
        write([agent], "config/a", b"1", b"2")
        agent.kill()
        with closing(sqlite3.connect(agent.data_dir / "history.db")) as connection:
            connection.execute("PRAGMA user_version = 1")
        agent.start().ready()
        for table in ("checks", "kv"):
            status, _, body = agent.status_of("GET", f"/v1/history/{table}")
            assert (status >= 500, b"move the history.db* files elsewhere" in body) == (True, True), body
        assert "move the history.db* files elsewhere" in agent.log()
        for path in agent.data_dir.glob("history.db*"):
            path.unlink()
        until(lambda: list_values(agent, "config/") == [b"2"], "the new history")


def test_prefix_without_recurse_is_not_reported_as_erased(tmp_path: Path) -> None:
    with run_agent(tmp_path, "server", *SINGLE, HISTORY) as agent:
        write([agent], "secret/a", b"LEAKED", b"rotated")
        erase(agent, is_prefix=False)
        output = until(lambda: erase(agent, "-check", is_prefix=False).out, "the erasure")
        assert has_leak(agent)
        assert "The keys under it were not erased" in output
