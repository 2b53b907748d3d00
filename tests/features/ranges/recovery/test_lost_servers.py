"""What happens to ranges when servers are removed, replaced or lost, and when a range process starts with unusable files."""

import shutil
import signal
from functools import partial
from pathlib import Path

import pytest

from discovery.model.server_members import FAILED
from tests.features.ranges.secure_cluster import PREFIX, SecureCluster
from tests.framework.agents import HTTP_PORT, Agent, fresh_address
from tests.framework.command_line import Result, run
from tests.framework.features.ranges import (
    SETTLE_SECONDS,
    RangeCluster,
    count_voters,
    get_range,
    kill_with_range_processes,
    list_range_processes,
    list_replica_ids,
    run_ranges,
    wait_for_holders,
)
from tests.framework.plugins.tiers import split_cases
from tests.framework.waiting import until

pytestmark = pytest.mark.usefixtures("both_back_ends")

NO_REPAIR = 'repair_after = "1h"'
NO_CLEANUP = "-hcl=autopilot { cleanup_dead_servers = false }"


def run_range(agent: Agent, *arguments: str, stdin: str = "") -> Result:
    return run("range", *arguments, address=f"{agent.address}:{HTTP_PORT}", stdin=stdin)


def lose(server: Agent) -> None:
    kill_with_range_processes(server)
    shutil.rmtree(server.data_dir)


# Each way ends with the removal from the main group, which is what the controller reacts to.
@pytest.mark.parametrize("way", split_cases(short=["autopilot"], long=["remove-peer", "force-leave"]))
def test_replica_of_a_removed_server_is_replaced_at_once(tmp_path: Path, way: str) -> None:
    flags = ["-hcl=autopilot { min_quorum = 3 }" if way == "autopilot" else NO_CLEANUP]
    with run_ranges(RangeCluster(tmp_path, 4, flags=flags, settings=NO_REPAIR), PREFIX) as cluster:
        lost = next(each for each in wait_for_holders(cluster) if each is not cluster.leader())
        leader = cluster.leader()
        assert leader.put(PREFIX + "key", b"value")
        until(lambda: count_voters(leader) == 4, "four voters")
        lose(lost)
        if way == "remove-peer":
            until(lambda: leader.exchange("DELETE", f"/v1/operator/raft/peer?address={lost.address}:8300"), "the removal")
        elif way == "force-leave":
            members = "/v1/agent/members"
            until(lambda: any(each["Status"] == FAILED for each in leader.http("GET", members)), "the failure", SETTLE_SECONDS)
            leader.http("PUT", f"/v1/agent/force-leave/{lost.name}")
        wait_for_holders(cluster, without=[lost])
        assert leader.get(PREFIX + "key", "&consistent") == b"value"


@pytest.mark.parametrize("identity", split_cases(short=["old ID", "new ID"], long=["new ID and address"]))
def test_server_without_its_data_gets_a_new_replica_at_once(tmp_path: Path, identity: str) -> None:
    with run_ranges(RangeCluster(tmp_path, flags=[NO_CLEANUP], settings=NO_REPAIR), PREFIX) as cluster:
        server, old_ids = cluster.followers()[0], list_replica_ids(cluster)
        assert server.put(PREFIX + "key", b"value")
        node_id = server.http("GET", "/v1/agent/self")["Config"]["NodeID"]
        lose(server)
        if identity == "old ID":
            server.flags += (f"-node-id={node_id}",)
        elif identity == "new ID and address":
            members, other = "/v1/agent/members", cluster.leader()
            until(lambda: any(each["Status"] == FAILED for each in other.http("GET", members)), "the failure", SETTLE_SECONDS)
            server.address = server.advertised = fresh_address()
        server.start().ready()
        until(lambda: len(list_replica_ids(cluster) & old_ids) == 2, "the end of the old replica", SETTLE_SECONDS)
        assert server in wait_for_holders(cluster)
        assert server.get(PREFIX + "key", "&consistent") == b"value"


def test_restarts_move_no_replica(tmp_path: Path) -> None:
    cluster = RangeCluster(tmp_path, 4, settings=NO_REPAIR)
    with run_ranges(cluster, PREFIX):
        until(lambda: count_voters(cluster.leader()) == 4, "four voters")
        rebooted, ids = wait_for_holders(cluster)[0], list_replica_ids(cluster)
        kill_with_range_processes(rebooted)
        until(lambda: any("dead servers are not removed" in each.log() for each in cluster.servers), "autopilot", SETTLE_SECONDS)
        for server in cluster.servers:
            if server is not rebooted:
                server.signal(signal.SIGTERM)
                server.wait()
        # The new leader knows the last server neither from gossip nor from an earlier report.
        for server in cluster.servers:
            if server is not rebooted:
                server.start()
        state = f"waiting for {rebooted.name}"
        until(lambda: get_range(cluster)["State"] == state, "the name of the missing server", SETTLE_SECONDS)
        rebooted.start().ready()
        wait_for_holders(cluster)
        assert list_replica_ids(cluster) == ids


def test_two_commands_recover_the_main_group_and_all_ranges(tmp_path: Path) -> None:
    prefixes = ("a/", "b/", "c/")
    with run_ranges(RangeCluster(tmp_path, settings=NO_REPAIR), *prefixes) as cluster:
        survivor, *lost = cluster.servers
        assert run_range(survivor, "recover", "-all") == (0, "No range needs recovery\n", "")
        for prefix in prefixes:
            assert survivor.put(prefix + "key", b"value")
        # The survivor may not be part of the majority that has acknowledged a write.
        for server in lost:
            kill_with_range_processes(server)
            for prefix in prefixes if server is lost[0] else ():
                until(partial(survivor.put, prefix + "later", b""), "a write that needs the survivor", SETTLE_SECONDS)
        kill_with_range_processes(survivor)
        result = run("operator", "recover", "-yes", str(survivor.data_dir))
        assert result.code == 0, result.err
        survivor.start().ready()

        until(lambda: [row.get("Recovery", {}).get("Survivor") for row in cluster.list_ranges()["Ranges"]] == ["s1"] * 3, "plans")
        for line in run_range(survivor, "list").out.splitlines()[1:]:
            assert line.split()[3:] == ["unknown", "unknown", "-", "unknown", "-", "s1(a)", "s2", "s3", "no", "leader"]
        assert "discovery range recover -all" in result.out
        refused, planned = (
            run_range(survivor, "recover", "-all", stdin="no\n"),
            run_range(survivor, "recover", "-all", "-dry-run"),
        )
        assert (refused.code, planned.code) == (1, 0)
        assert [line.split()[1:] for line in planned.out.splitlines()[1:4]] == [
            [prefix, "(end)", "no", "leader", "s1", "s2", "s3"] for prefix in prefixes
        ]
        assert "Acknowledged writes" in refused.out
        assert {row["State"] for row in cluster.list_ranges()["Ranges"]} == {"no leader"}

        # The command must wait for the replicas of a server that has just started.
        kill_with_range_processes(survivor)
        survivor.start().ready()
        result = run_range(survivor, "recover", "-all", stdin="yes\n")
        assert (result.code, result.out.endswith("3 ranges continue from replicas on s1\n")) == (0, True), result
        assert [survivor.get(prefix + "key", "&consistent") for prefix in prefixes] == [b"value"] * 3

        for server in lost:
            shutil.rmtree(server.data_dir)
            server.start()
        for prefix in prefixes:
            cluster.wait_until_healthy(prefix)


def test_only_the_first_range_reports_the_end_of_the_rollback(tmp_path: Path) -> None:
    with run_ranges(RangeCluster(tmp_path)) as cluster:
        agent = cluster.servers[0]
        assert "rolled back" not in run_range(agent, "create", "invalid").err
        code, out, err = run_range(agent, "create", "a/")
        assert (code, out, "can no longer be rolled back" in err) == (0, 'The keys under "a/" are in a range\n', True)
        cluster.delete("a/")
        assert run_range(agent, "create", "-detach", "b/") == (0, 'The keys under "b/" are moving into a range\n', "")


def test_process_that_starts_with_an_unusable_key_has_the_certificate_of_its_server(tmp_path: Path) -> None:
    cluster = SecureCluster(tmp_path)
    with run_ranges(cluster, PREFIX):
        assert cluster.clients[0].put(PREFIX + "key", b"value")
        Path(cluster.server_pair[1]).write_text("not a key")
        for server in cluster.servers:
            until(lambda: "can't be used" in server.log(), "the server to reject the key")  # noqa: B023
            (process,) = list_range_processes(server)
            process.kill()
        for server in cluster.servers:
            until(lambda: server.log().count("replica started") == 2 or "InvalidTls" in server.log(), "the start")  # noqa: B023
            assert "InvalidTls" not in server.log()
        until(lambda: cluster.clients[0].get(PREFIX + "key") == b"value", "a read through the new processes", SETTLE_SECONDS)


def test_ranges_are_recovered_through_a_client_agent_with_tls_and_acls(tmp_path: Path) -> None:
    with run_ranges(SecureCluster(tmp_path), "a/", "b/") as cluster:
        (survivor, first, second), (client,) = cluster.servers, cluster.clients
        policy = client.http("PUT", "/v1/acl/policy", {"Name": "reader", "Rules": 'operator = "read"'})
        reader = client.http("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]
        kill_with_range_processes(first)
        for key in ("main", "a/key", "b/key"):
            until(partial(client.put, key, b"value"), "a write that needs the survivor", SETTLE_SECONDS)
        for server in (second, survivor):
            kill_with_range_processes(server)
        assert run("operator", "recover", "-yes", str(survivor.data_dir)).code == 0
        survivor.start().ready()
        until(lambda: client.get("main", "&consistent"), "the main group", SETTLE_SECONDS)

        refused = run_range(client, "recover", "-all", "-yes", f"-token={reader}")
        assert (refused.code, "Permission denied" in refused.err) == (1, True), refused
        result = run_range(client, "recover", "-all", "-yes")
        assert (result.code, result.out.endswith("2 ranges continue from replicas on s1\n")) == (0, True), result
        assert [client.get(key, "&consistent") for key in ("a/key", "b/key")] == [b"value"] * 2
        assert client.status_of("PUT", f"/v1/kv/a/key?token={reader}", b"")[0] == 403
