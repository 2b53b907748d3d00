"""Tests of commands with a real agent. The expected output is that of Consul 1.8.7 with an agent in the same state."""

import json
import re
import signal
import time
from pathlib import Path

import pytest

from discovery import __version__
from tests.framework.agents import HTTP_PORT, Agent, time_of_day
from tests.framework.command_line import Result, run
from tests.framework.waiting import until


def expect_output(out: str) -> Result:
    return Result(0, out, "")


def test_members_and_info_describe_the_agent(agent: Agent, address: str) -> None:
    host = agent.address
    node = f"{host}:8301".ljust(15)
    build = f"discovery-{__version__}"
    heading = (
        "Node   Address".ljust(7 + len(node)) + f"  Status  Type    {'Build':{len(build)}}  Protocol  DC   Partition  Segment\n"
    )
    assert run("members", address=address) == expect_output(
        f"{heading}node1  {node}  alive   server  {build}  2         dc1  default    <all>\n"
    )
    detailed = run("members", "-detailed", address=address).out.splitlines()[1]
    assert re.fullmatch(rf"node1  {node}  alive   acls=0,.*build=1\.16\.4:.*,dc=dc1,.*role=consul,.*segment=<all>,.*", detailed)
    wan = run("members", "-wan", address=address).out.splitlines()[1]
    assert wan.startswith(f"node1.dc1  {host}:8302")
    info = run("info", address=address).out
    sections = re.findall(r"^(\w+):$", info, re.MULTILINE)
    assert sections == ["agent", "build", "consul", "raft", "runtime", "serf_lan", "serf_wan"]
    assert "consul:\n\tacl = disabled\n" in info
    assert f"\tleader_addr = {host}:8300\n\tserver = true\n" in info


def test_join_succeeds_and_force_leave_refuses_unknown_nodes(agent: Agent, address: str) -> None:
    joined = expect_output("Successfully joined cluster by contacting 1 nodes.\n")
    assert run("join", agent.address, address=address) == joined
    assert run("join", "-wan", agent.address, address=address) == joined
    refused = run("force-leave", "x", address=address)
    assert refused == (1, "", "Error force leaving: Unexpected response code: 400 (agent: No node found with name 'x')\n")


def test_kv_commands_manage_keys(address: str) -> None:
    def kv(*arguments: str, stdin: str = "") -> Result:
        return run("kv", *arguments, address=address, stdin=stdin)

    assert kv("put", "t/a", "1") == expect_output("Success! Data written to: t/a\n")
    assert kv("put", "-flags=42", "t/b/c", "-", stdin="two\n") == expect_output("Success! Data written to: t/b/c\n")
    assert kv("put", "t/empty") == expect_output("Success! Data written to: t/empty\n")
    assert kv("get", "t/a") == expect_output("1\n")
    assert kv("get", "t/empty") == expect_output("\n")
    assert kv("get", "-keys", "t/") == expect_output("t/a\nt/b/\nt/empty\n")
    assert kv("get", "-keys", "-separator=", "t/b") == expect_output("t/b/c\n")
    assert kv("get", "-recurse", "-base64", "t") == expect_output("t/a:MQ==\nt/b/c:dHdvCg==\nt/empty:\n")
    detailed = kv("get", "-detailed", "t/b/c").out
    shape = r"CreateIndex      (\d+)\nFlags            42\nKey              t/b/c\nLockIndex        0\nModifyIndex      \1\n"
    assert re.fullmatch(shape + r"Session          -\nValue            two\n\n", detailed)
    index = json.loads(kv("get", "-format=json", "t/a").out)["ModifyIndex"]
    assert kv("put", "-cas", "-modify-index=1", "t/a", "x") == (1, "", "Error! Did not write to t/a: CAS failed\n")
    assert kv("put", "-cas", f"-modify-index={index}", "t/a", "x") == expect_output("Success! Data written to: t/a\n")
    exported = kv("export", "t/")
    assert kv("delete", "-recurse", "t/") == expect_output("Success! Deleted keys with prefix: t/\n")
    assert kv("get", "t/a") == (1, "", "Error! No key exists at: t/a\n")
    assert kv("import", "-", stdin=exported.out) == expect_output("Imported: t/a\nImported: t/b/c\nImported: t/empty\n")
    assert kv("export", "t/") == exported
    kv("delete", "-recurse", "t/")


def test_kv_put_acquires_and_releases_locks(agent: Agent, address: str) -> None:
    session = agent.http("PUT", "/v1/session/create", {"LockDelay": "0s"})["ID"]
    other = agent.http("PUT", "/v1/session/create", {})["ID"]

    def put(*flags: str) -> Result:
        return run("kv", "put", *flags, "lk", "v", address=address)

    assert put("-acquire", f"-session={session}") == expect_output("Success! Lock acquired on: lk\n")
    assert put("-acquire", f"-session={other}") == (1, "", "Error! Did not acquire lock\n")
    assert put("-release", f"-session={other}") == (1, "", "Error! Did not release lock\n")
    assert put("-release", f"-session={session}") == expect_output("Success! Lock released on: lk\n")
    invalid = put("-acquire", "-session=x")
    reason = 'raft apply failed: invalid session "x"'
    assert invalid == (1, "", f"Error! Failed writing data: Unexpected response code: 500 ({reason})\n")
    for one in (session, other):
        agent.http("PUT", f"/v1/session/destroy/{one}")
    agent.http("DELETE", "/v1/kv/lk")


def test_registered_service_appears_in_the_catalog(agent: Agent, address: str, tmp_path: Path) -> None:
    (tmp_path / "web.hcl").write_text('service { id = "web1" name = "web" port = 80 tags = ["v2", "v1"] check { ttl = "10m" } }')
    registered = run("services", "register", "web.hcl", address=address, directory=tmp_path)
    assert registered == expect_output("Registered service: web\n")
    assert agent.http("GET", "/v1/agent/services")["web1"]["Port"] == 80
    until(lambda: "web" in agent.http("GET", "/v1/catalog/services"), "the service to reach the catalog")
    assert run("catalog", "services", address=address) == expect_output("consul\nweb\n")
    assert run("catalog", "services", "-tags", address=address) == expect_output("consul      \nweb         v1,v2\n")
    assert run("catalog", "services", "-node=node1", address=address) == expect_output("consul\nweb\n")
    assert run("catalog", "datacenters", address=address) == expect_output("dc1\n")
    node_id = agent.http("GET", "/v1/agent/self")["Config"]["NodeID"]
    width = len(agent.address)
    expected = f"Node   ID        {'Address'.ljust(width)}  DC\nnode1  {node_id[:8]}  {agent.address}  dc1\n"
    assert run("catalog", "nodes", address=address) == expect_output(expected)
    assert run("catalog", "nodes", "-service=web", address=address) == expect_output(expected)
    no_nodes = "No nodes match the given query - try expanding your search.\n"
    assert run("catalog", "nodes", "-service=zz", address=address) == (0, "", no_nodes)
    refused = run("catalog", "nodes", "-filter=[", address=address)
    assert refused.code == 1
    assert refused.err.startswith("Error listing nodes: Unexpected response code: 400 (Failed to create boolean expression")
    assert run("services", "deregister", "-id=web1", address=address) == expect_output("Deregistered service: web1\n")
    assert "web1" not in agent.http("GET", "/v1/agent/services")


def test_maint_enables_and_disables_maintenance_mode(agent: Agent, address: str) -> None:
    assert run("services", "register", "-name=m", address=address).code == 0
    assert run("maint", address=address) == expect_output("")
    assert run("maint", "-enable", "-reason=because", address=address) == expect_output("Node maintenance is now enabled\n")
    assert run("maint", "-enable", "-service=m", address=address) == expect_output('Service maintenance is now enabled for "m"\n')
    assert run("maint", address=address) == expect_output(
        "Node:\n  Name:   node1\n  Reason: because\n\n"
        "Service:\n  ID:     m\n  Reason: Maintenance mode is enabled for this service, but no reason was provided. "
        "This is a default message.\n\n"
    )
    assert run("maint", "-disable", address=address) == expect_output("Node maintenance is now disabled\n")
    assert run("maint", "-disable", "-service=m", address=address) == expect_output(
        'Service maintenance is now disabled for "m"\n'
    )
    unknown = run("maint", "-enable", "-service=nope", address=address)
    reason = 'Unknown service ID "nope". Ensure that the service ID is passed, not the service name.'
    text = f"Error enabling service maintenance: Unexpected response code: 404 ({reason})\n"
    assert unknown == (1, "", text)
    agent.http("PUT", "/v1/agent/service/deregister/m")


def test_event_prints_its_id(address: str) -> None:
    result = run("event", "-name=deploy", "payload", address=address)
    assert re.fullmatch(r"Event ID: [0-9a-f-]{36}\n", result.out)
    assert (result.code, result.err) == (0, "")


def test_operator_commands_manage_raft_and_autopilot(agent: Agent, address: str) -> None:
    node_id = agent.http("GET", "/v1/agent/self")["Config"]["NodeID"]
    server = f"{agent.address}:8300"
    heading = f"Node   {'ID'.ljust(36)}  {'Address'.ljust(len(server))}  State   Voter  RaftProtocol"
    row = rf"node1  {node_id}  {server}  leader  true   3 +[1-9]\d* +-"
    for flags in ((), ("-stale",)):
        code, out, err = run("operator", "raft", "list-peers", *flags, address=address)
        assert (code, err) == (0, "")
        assert re.fullmatch(f"{heading}  Commit Index  Trails Leader By\n{row}\n", out)
    refused = run("operator", "raft", "remove-peer", "-address=1.2.3.4:8300", address=address)
    reason = 'address "1.2.3.4:8300" was not found in the Raft configuration'
    assert refused == (1, "", f"Error removing peer: Unexpected response code: 400 ({reason})\n")
    set_config = ("operator", "autopilot", "set-config")
    assert run(*set_config, "-max-trailing-logs=99", "-last-contact-threshold=300ms", address=address) == expect_output(
        "Configuration updated!\n"
    )
    assert run("operator", "autopilot", "get-config", address=address) == expect_output(
        "CleanupDeadServers = true\nLastContactThreshold = 300ms\nMaxTrailingLogs = 99\nMinQuorum = 0\n"
        'ServerStabilizationTime = 10s\nRedundancyZoneTag = ""\nDisableUpgradeMigration = false\nUpgradeVersionTag = ""\n'
    )
    health = run("operator", "autopilot", "health", address=address)
    assert (health.code, health.out.splitlines()[0]) == (0, "Healthy: true")
    assert f" discovery-{__version__} " in health.out
    assert f"Version:      discovery-{__version__}\n" in run("operator", "autopilot", "state", address=address).out


def test_snapshot_restores_the_saved_state(address: str, tmp_path: Path) -> None:
    assert run("kv", "put", "kept", "1", address=address).code == 0
    saved = run("snapshot", "save", "s.snap", address=address, directory=tmp_path)
    assert re.fullmatch(r"Saved and verified snapshot to index \d+\n", saved.out)
    index = saved.out.split()[-1]
    output = run("snapshot", "inspect", "s.snap", directory=tmp_path).out
    assert re.fullmatch(
        rf"ID           \d+-{index}-\d+\nSize         \d+\nIndex        {index}\nTerm         \d+\nVersion      -1\n\n", output
    )
    assert run("kv", "put", "kept", "2", address=address).code == 0
    assert run("snapshot", "restore", "s.snap", address=address, directory=tmp_path) == expect_output("Restored snapshot\n")
    assert run("kv", "get", "kept", address=address) == expect_output("1\n")
    (tmp_path / "bad.snap").write_bytes(b"no snapshot")
    bad = run("snapshot", "restore", "bad.snap", address=address, directory=tmp_path)
    reason = "failed to decompress snapshot: gzip: invalid header"
    assert bad == (1, "", f"Error restoring snapshot: Unexpected response code: 400 ({reason})\n")


def test_config_commands_manage_entries(address: str, tmp_path: Path) -> None:
    def config(*arguments: str) -> Result:
        return run("config", *arguments, address=address, directory=tmp_path)

    which = ("-kind=service-defaults", "-name=web")
    (tmp_path / "e.hcl").write_text('Kind = "service-defaults"\nName = "web"\nProtocol = "http"\n')
    assert config("write", "e.hcl") == expect_output("Config entry written: service-defaults/web\n")
    assert json.loads(config("read", *which).out)["Protocol"] == "http"
    assert config("list", "-kind=service-defaults") == expect_output("web\n")
    assert config("write", "-cas", "-modify-index=1", "e.hcl") == (1, "", "Config entry not updated: service-defaults/web\n")
    assert config("delete", *which) == expect_output("Config entry deleted: service-defaults/web\n")
    missing = 'Config entry not found for "service-defaults" / "web"'
    text = f"Error reading config entry service-defaults/web: Unexpected response code: 404 ({missing})\n"
    assert config("read", *which) == (1, "", text)


def test_intention_commands_manage_intentions(address: str) -> None:
    def intention(*arguments: str) -> Result:
        return run("intention", *arguments, address=address)

    assert intention("create", "-meta=a=b", "web", "db") == expect_output("Created: web => db (allow)\n")
    again = intention("create", "web", "db")
    assert again.code == 1
    assert again.err.startswith(
        'Error creating intention "web => db (allow)": Unexpected response code: 400 (duplicate intention found: '
        "ALLOW default/web => default/db (ID: "
    )
    assert intention("check", "web", "db") == expect_output("Allowed\n")
    assert intention("create", "-replace", "-deny", "web", "db") == expect_output("")
    assert intention("create", "*", "db") == expect_output("Created: * => db (allow)\n")
    assert intention("check", "web", "db") == (1, "Denied\n", "")
    assert intention("match", "db") == expect_output("web => db (deny)\n* => db (allow)\n")
    output = intention("get", "web", "db").out.splitlines()
    assert output[:3] == ["Source:       web", "Destination:  db", "Action:       deny"]
    assert output[-1] == time.strftime("Created At:   %A, %d-%b-%y", time.localtime(time_of_day())) + output[-1][-13:]
    for source in ("web", "*"):
        assert intention("delete", source, "db") == expect_output("Intention deleted.\n")
    expected_error = 'Error: Intention with source "web" and destination "db" not found.\n'
    assert intention("delete", "web", "db") == (1, "", expected_error)


def test_keyring_fails_without_gossip_encryption(address: str) -> None:
    result = run("keyring", "-list", address=address)
    assert (result.code, result.out) == (1, "==> Gathering installed encryption keys...\n")
    assert result.err.startswith("Error! Gossip encryption is not enabled: ")
    assert result.err.count("\n") == 1
    for action in ("install", "use", "remove"):
        assert run("keyring", f"-{action}={'A' * 22}==", address=address).err == result.err


def test_acl_commands_fail_while_acls_are_disabled(address: str) -> None:
    text = "Failed to retrieve the token list: Unexpected response code: 401 (ACL support disabled)\n"
    assert run("acl", "token", "list", address=address) == (1, "", text)


def test_unknown_datacenter_is_refused(address: str) -> None:
    text = "Error listing nodes: Unexpected response code: 500 (No path to datacenter)\n"
    assert run("catalog", "nodes", "-datacenter=dc9", address=address) == (1, "", text)


def test_reload_succeeds(address: str) -> None:
    assert run("reload", address=address) == expect_output("Configuration reload triggered\n")


def test_rtt_estimates_the_distance_of_a_node_to_itself(agent: Agent, address: str) -> None:
    until(lambda: agent.http("GET", "/v1/coordinate/nodes"), "the node's coordinate", 60)
    result = run("rtt", "node1", address=address)
    assert re.fullmatch(r"Estimated node1 <-> node1 rtt: \d+\.\d{3} ms \(using LAN coordinates\)\n", result.out)
    assert run("rtt", "node1", "nope", address=address) == (1, "", 'Could not find a coordinate for node "nope"\n')


@pytest.mark.parametrize("way", ["command", "signal"])
@pytest.mark.processes("signals")
def test_leave_stops_the_agent(way: str, tmp_path: Path) -> None:
    other = Agent(tmp_path, "leaving", "-dev", "-hcl=leave_on_terminate = true").start()
    try:
        other.ready()
        if way == "command":
            assert run("leave", address=f"{other.address}:{HTTP_PORT}") == expect_output("Graceful leave complete\n")
        else:
            other.signal(signal.SIGTERM)
        assert other.wait() == 0
    finally:
        other.kill()


def test_validate_prints_the_result(tmp_path: Path) -> None:
    (tmp_path / "good.hcl").write_text(f'data_dir = "{tmp_path}/data"\nbind_addr = "127.0.0.1"\n')
    result = run("validate", "good.hcl", directory=tmp_path)
    assert (result.code, result.out) == (0, "Configuration is valid!\n")
    assert run("validate") == (1, "", "Must specify at least one config file or directory\n")
