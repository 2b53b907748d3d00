"""Recording by real agents. The tests read their files, which also works while an agent is stopped."""

import json
import shutil
import signal
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.features.history.records import SECOND
from discovery.features.history.tables import FOREVER
from tests.features.history.helpers import HISTORY, select, wait_for
from tests.framework.agents import HTTP_PORT, SHORT_TIMEOUTS, Agent, Cluster, run_agent, running
from tests.framework.command_line import Result, run_in_process
from tests.framework.waiting import until
from tests.unit.storage.rig import small_disk

SERVER = ("-server", "-bootstrap", "-hcl=telemetry { disable_hostname = true }")
ACL = '-hcl=acl { enabled = true default_policy = "deny" tokens { master = "root" } }'


def put(agent: Agent, path: str, body: object = None) -> Any:
    """Send a request with the management token."""
    return agent.http("PUT", f"/v1/{path}{'&' if '?' in path else '?'}token=root", body)


def register(agent: Agent, node: str, status: str, output: str = "", count: int = 1) -> None:
    checks = [{"CheckID": f"c{number}", "Status": status, "Output": output, "ServiceID": "web"} for number in range(count)]
    put(agent, "catalog/register", {"Node": node, "Address": "10.0.0.1", "Service": {"Service": "web"}, "Checks": checks})


def is_stopped(agent: Agent) -> bool:
    gauges = agent.http("GET", "/v1/agent/metrics?token=root")["Gauges"]
    (value,) = (gauge["Value"] for gauge in gauges if gauge["Name"].endswith("history.stopped"))
    return bool(value)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    """Server that denies everything by default, and has no token for its history."""
    with run_agent(tmp_path_factory.mktemp("history"), "server", *SERVER, HISTORY, ACL) as agent:
        until(lambda: agent.http("GET", "/v1/acl/token/self?token=root"), "the management token")
        assert put(agent, "kv/config/first", b"1")
        wait_for(agent, "key FROM kv", [("config/first",)])
        wait_for(agent, "count(*) > 0 FROM checks", [(1,)])
        yield agent


def test_life_of_a_check_and_its_service_is_recorded(server: Agent) -> None:
    for status, output in [("passing", "ok"), ("passing", "still ok"), ("critical", "down\0" + "x" * 5000)]:
        register(server, "Life", status, output)
    put(server, "catalog/deregister", {"Node": "life"})
    rows = [("created", "", "passing", "ok"), ("modified", "passing", "critical", "down\0" + "x" * 4091)]
    wait_for(
        server, "action, old_status, status, output FROM checks WHERE node = 'Life'", [*rows, ("deleted", "critical", "", "")]
    )
    assert select(server, "kind, action FROM catalog WHERE node = 'Life'") == [
        ("node", "created"),
        ("service", "created"),
        ("service", "deleted"),
        ("node", "deleted"),
    ]
    assert {path.stat().st_mode & 0o777 for path in server.data_dir.glob("history.db*")} == {0o600}


@pytest.mark.effect_of("history.retention", "history.kv_prefixes")
def test_values_and_deleted_trees_of_the_chosen_keys_are_recorded(server: Agent) -> None:
    query, rows = "action, value, flags FROM kv WHERE key = 'config/inner/a' ORDER BY time", []
    put(server, "kv/other", b"secret")
    for action, value, flags in [("created", bytes(range(256)), 2**64 - 1), ("modified", None, 0)]:
        put(server, f"kv/config/inner/a?flags={flags}", value)
        rows.append((action, value, str(flags)))
        wait_for(server, query, rows)
    server.http("DELETE", "/v1/kv/config/inner?recurse&token=root")
    wait_for(server, query, [*rows, ("deleted", None, "0")])
    assert select(server, "* FROM kv WHERE key = 'other'") == []


def test_command_with_more_transitions_than_the_feed_gives_a_gap_and_all_states(server: Agent) -> None:
    checks = [{"CheckID": f"c{number}", "Status": "warning"} for number in range(100)]
    put(
        server,
        "catalog/register/bulk",
        [{"Node": f"bulk{number}", "Address": "10.0.0.1", "Checks": checks} for number in range(83)],
    )
    wait_for(server, "count(*) FROM checks WHERE node LIKE 'bulk%'", [(8300,)])
    assert select(server, "tables FROM gaps WHERE reason = 'too_many_changes'") == [("checks catalog",)]


@pytest.mark.effect_of("acl.tokens.history")
def test_client_stops_until_its_token_reads_everything(server: Agent, tmp_path: Path) -> None:
    rules = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" } key_prefix "config/" { policy = "read" }'
    rules += ' operator = "read"'
    policy = put(server, "acl/policy", {"Name": "history", "Rules": rules + ' service "web" { policy = "deny" }'})
    token = put(server, "acl/token", {"Policies": [{"Name": "history"}]})["SecretID"]
    own = put(server, "acl/token", {"NodeIdentities": [{"NodeName": "client", "Datacenter": "dc1"}]})["SecretID"]
    flags = (HISTORY, ACL, f'-hcl=acl {{ tokens {{ history = "{token}" agent = "{own}" }} }}', f"-retry-join={server.address}")
    register(server, "before", "passing")
    with run_agent(tmp_path, "client", *flags) as client:
        until(lambda: "acl.tokens.history needs operator:read" in client.log(), "the rejection")
        assert is_stopped(client)
        assert select(client, "* FROM checks") == []
        put(server, f"acl/policy/{policy['ID']}", {"Name": "history", "Rules": rules})
        wait_for(client, "status FROM checks WHERE node = 'before'", [("passing",)])
        wait_for(client, "value FROM kv WHERE key = 'config/first'", [(b"1",)])
        register(server, "before", "critical")
        wait_for(client, "status FROM checks WHERE node = 'before' ORDER BY id", [("passing",), ("critical",)])
        assert not is_stopped(client)


@pytest.mark.processes("signals")
def test_paused_client_records_each_version(server: Agent, tmp_path: Path) -> None:
    flags = (HISTORY, ACL, '-hcl=acl { tokens { history = "root" } }', f"-retry-join={server.address}")
    with run_agent(tmp_path, "paused", *flags) as client:

        def run(command: str, *arguments: str) -> Result:
            return run_in_process("kv", command, "-token=root", *arguments, address=f"{client.address}:{HTTP_PORT}", variables={})

        wait_for(client, "value FROM kv WHERE key = 'config/first'", [(b"1",)])
        for key, value in (("config/calm", b"1"), ("config/calm", b"2"), ("config/pause", b"v1")):
            put(server, f"kv/{key}", value)
            wait_for(client, f"value FROM kv WHERE key = '{key}' AND ended = {FOREVER}", [(value,)])
        client.signal(signal.SIGSTOP)
        for value in (b"v2", b"v3", b"good", b"bad"):
            put(server, "kv/config/pause", value)
        client.signal(signal.SIGCONT)
        wait_for(client, f"value FROM kv WHERE key = 'config/pause' AND ended = {FOREVER}", [(b"bad",)])
        result = run("rollback", "-yes", "config/pause")
        assert (result.code, server.get("config/pause", "&token=root")) == (0, b"good")
        values = select(client, "value FROM kv WHERE key = 'config/pause' ORDER BY time LIMIT 5")
        assert values == [(b"v1",), (b"v2",), (b"v3",), (b"good",), (b"bad",)]
        assert select(client, "* FROM gaps") == []
        assert "gap" not in run("history", "config/calm").out
        assert run("rollback", "-yes", "config/calm").code == 0
        assert server.get("config/calm", "&token=root") == b"1"


def test_restore_gives_a_gap_and_the_restored_state(tmp_path: Path) -> None:
    with run_agent(tmp_path, "server", *SERVER, HISTORY) as agent:
        register(agent, "db", "passing")
        agent.put("config/a", b"saved")
        wait_for(agent, "value FROM kv", [(b"saved",)])
        snapshot = agent.http("GET", "/v1/snapshot")
        register(agent, "db", "critical")
        agent.put("config/a", b"later")
        wait_for(agent, "status FROM checks WHERE node = 'db'", [("passing",), ("critical",)])
        wait_for(agent, "count(*) FROM kv", [(2,)])
        agent.http("PUT", "/v1/snapshot", snapshot)
        present = f"ended = {FOREVER} AND action = 'found'"
        wait_for(agent, f"old_status, status FROM checks WHERE node = 'db' AND {present}", [("critical", "passing")])
        wait_for(agent, f"value FROM kv WHERE {present}", [(b"saved",)])
        assert set(select(agent, "reason, tables FROM gaps")) == {
            ("snapshot", tables) for tables in ("checks catalog", "kv", "objects")
        }


@pytest.mark.processes("disks")
def test_corrupt_file_and_full_disk_stop_only_the_history(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "100m") as disk:
        agent = Agent(disk, "server", *SERVER, HISTORY)
        agent.log_file, file = tmp_path / "server.log", agent.data_dir / "history.db"
        agent.data_dir.mkdir()
        file.write_bytes(b"damaged" * 1000)
        try:
            agent.start().ready()
            until(lambda: "not a database" in agent.log(), "the error")
            assert agent.put("config/a", b"1")
            assert is_stopped(agent)
            assert file.read_bytes() == b"damaged" * 1000
            file.unlink()
            wait_for(agent, "value FROM kv", [(b"1",)])

            # This is more than Raft reserves, and less than the history does.
            (disk / "ballast").write_bytes(bytes(shutil.disk_usage(disk).free - (15 << 20)))
            register(agent, "db", "critical")
            until(lambda: "the disk is almost full" in agent.log(), "the error")
            assert agent.put("config/a", b"2")
            assert agent.put("config/a", b"3")
            assert is_stopped(agent)
            (disk / "ballast").unlink()
            wait_for(agent, "status FROM checks WHERE node = 'db'", [("critical",)])
            wait_for(agent, "value FROM kv", [(b"1",), (b"2",), (b"3",)])
            assert select(agent, "* FROM gaps") == []
        finally:
            agent.kill()


def test_development_mode_leaves_no_file(tmp_path: Path) -> None:
    with run_agent(tmp_path, "dev", "-dev") as agent:
        until(lambda: "history.size_bytes" in json.dumps(agent.http("GET", "/v1/agent/metrics")["Gauges"]), "the first rows")
        assert not list(tmp_path.rglob("history.db*"))


@pytest.mark.long
@pytest.mark.processes("crashes")
def test_each_of_10000_transitions_is_recorded_once_or_in_a_gap(tmp_path: Path) -> None:
    """The leader is killed and restarted, and so is a client. All agents record."""
    with running(Cluster(tmp_path, 3, clients=1, flags=[SHORT_TIMEOUTS, HISTORY, "-log-level=info"])) as cluster:
        leader, client, target = cluster.leader(), cluster.clients[0], cluster.followers()[0]
        for agent in cluster.agents:
            wait_for(agent, "count(*) > 0 FROM checks", [(1,)])
        events = {30: leader.kill, 45: client.kill, 60: leader.start, 75: client.start}
        for step in range(100):
            events.get(step, lambda: None)()

            def write(step: int = step) -> bool:
                register(target, "db", "critical" if step % 2 else "passing", str(step), count=100)
                return True

            until(write, "a leader")
        for agent in cluster.agents:
            wait_for(agent, f"count(*) FROM checks WHERE output = '99' AND ended = {FOREVER}", [(100,)])
        times = dict(select(target, "output, min(time) FROM checks WHERE node = 'db' GROUP BY output"))
        assert len(times) == 100
        for agent in cluster.agents:
            counts = Counter(select(agent, "output, check_id FROM checks WHERE node = 'db'"))
            gaps = select(agent, "start_time, end_time FROM gaps WHERE tables LIKE 'checks%'")
            assert set(counts.values()) == {1}
            missing = {step for step in times for number in range(100) if (step, f"c{number}") not in counts}
            # The time of a row may be up to two seconds after the change.
            assert all(any(start <= times[step] <= end + 2 * SECOND for start, end in gaps) for step in missing), agent.name


def test_rollback_refuses_a_value_with_a_flipped_bit(tmp_path: Path) -> None:
    def roll_back(*flags: str) -> Result:
        return run_in_process("kv", "rollback", "-yes", *flags, "config/db", address=f"{agent.address}:{HTTP_PORT}", variables={})

    with run_agent(tmp_path, "server", *SERVER, HISTORY) as agent:
        for count, value in enumerate((b"pool-size=1000", b"pool-size=5"), 1):
            assert agent.put("config/db", value)
            wait_for(agent, "count(*) FROM kv", [(count,)])
        ((index,),) = select(agent, "min(state_index) FROM kv")
        agent.signal(signal.SIGTERM)
        agent.wait()
        for file in agent.data_dir.glob("history.db*"):
            file.write_bytes(file.read_bytes().replace(b"pool-size=1000", b"pool-size=9000"))
        agent.start().ready()
        for result in (roll_back(), roll_back(f"-index={index}")):
            assert "a version of the key 'config/db' is corrupt" in result.err
            assert "9000" not in result.out
        assert agent.get("config/db") == b"pool-size=5"


@pytest.mark.effect_of("history.max_rows", "history.max_bytes")
@pytest.mark.parametrize(("limit", "value_bytes"), [("max_rows = 20", 1), (f"max_bytes = {16 << 20}", 500_000)])
def test_oldest_versions_are_removed_at_a_limit(tmp_path: Path, limit: str, value_bytes: int) -> None:
    with run_agent(tmp_path, "limited", *SERVER, HISTORY, f"-hcl=history {{ {limit} }}") as agent:
        for number in range(40):
            put(agent, f"kv/config/key?flags={number}", bytes(value_bytes))
            wait_for(agent, "flags FROM kv ORDER BY id DESC LIMIT 1", [(str(number),)])
        wait_for(agent, "count(*) FROM kv WHERE flags = '0'", [(0,)])
        assert (agent.data_dir / "history.db").stat().st_size <= 16 << 20
