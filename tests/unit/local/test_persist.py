"""Persisted registrations in real directories. One set of files was written by Consul 1.8.7."""

import hashlib
import json
import logging
import os
from pathlib import Path
from typing import Any

import pytest

from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import Connect
from discovery.syntax.duration import Duration
from tests.unit.local.helpers import TTL, WallClock, create_local_state, read_files, simulate, start_local_state

MINUTE = Duration.from_seconds(60)


def file_name(key: str) -> str:
    return hashlib.md5(key.encode()).hexdigest()


def test_persisted_files_have_consul_layout(tmp_path: Path) -> None:
    async def scenario() -> None:
        local = start_local_state(tmp_path)
        local.add_service(ServiceSpec(name="web", port=80, token="tok", check=CheckSpec(ttl=TTL)))
        local.update_ttl("service:web", "passing", "fine")
        await local.close()

    simulate(scenario())
    service, check = tmp_path / "services" / file_name("web"), tmp_path / "checks" / file_name("service:web")
    state = tmp_path / "checks" / "state" / file_name("service:web")
    alive = tmp_path / "checks" / "alive" / file_name("agent")
    assert {path for path in tmp_path.rglob("*") if path.is_file()} == {service, check, state, alive}
    assert {path.stat().st_mode & 0o777 for path in (service, check, state)} == {0o600}
    assert {(tmp_path / name).stat().st_mode & 0o777 for name in ("services", "checks")} == {0o700}
    saved = json.loads(service.read_text())
    assert (saved["Token"], saved["Service"]["ID"], saved["Service"]["Port"], saved["Source"]) == ("tok", "web", 80, "remote")
    saved = json.loads(check.read_text())
    assert (saved["Check"]["CheckID"], saved["ChkType"]["TTL"], saved["Source"]) == ("service:web", int(TTL), "remote")
    expected = {"CheckID": "service:web", "Output": "fine", "Status": "passing", "Expires": 1_800_000_600}
    expected["ServiceID"] = "web"  # Consul ignores this field.
    assert json.loads(state.read_text()) == expected


def test_registrations_are_restored_after_restart(tmp_path: Path) -> None:
    wall_clock = WallClock()
    spec = ServiceSpec(name="web", port=80, tags=["a"], meta={"k": "v"}, token="tok", check=CheckSpec(ttl=TTL))
    http = CheckSpec(name="h", http="http://127.0.0.1:1/", header={"A": ["b"]}, interval=MINUTE, status="passing")

    async def before() -> None:
        local = start_local_state(tmp_path, wall_clock)
        local.add_service(spec)
        local.add_service(ServiceSpec(name="side", port=1, connect=Connect(sidecar_service={})))
        local.add_check(http)
        local.update_ttl("service:web", "warning", "hm")
        local.set_service_maintenance("web", True, "why")
        await local.close()

    async def after() -> None:
        local = start_local_state(tmp_path, wall_clock)
        assert set(local.services()) == {"web", "side", "side-sidecar-proxy"}
        web = local.services()["web"]
        assert (web.port, web.tags, web.meta) == (80, ["a"], {"k": "v"})
        assert local.service_entries["web"].token == "tok"
        checks = local.checks()
        assert (checks["service:web"].status, checks["service:web"].output) == ("warning", "hm")
        assert checks["h"].status == "critical", "a check that has not run since the restart is critical"
        assert (checks["_service_maintenance:web"].notes, checks["_service_maintenance:web"].status) == ("why", "critical")
        changes: list[object] = []
        local.on_change(changes.append)
        local.add_service(spec)
        assert changes == [], "a repeated registration is not a change"
        local.remove_service("side")
        assert set(local.services()) == {"web"}
        await local.close()

    simulate(before())
    wall_clock.now += 300
    simulate(after())


def test_expired_ttl_check_is_critical_after_restart(tmp_path: Path) -> None:
    wall_clock = WallClock()

    async def before() -> None:
        local = start_local_state(tmp_path, wall_clock)
        local.add_check(CheckSpec(name="c", ttl=TTL, status="passing"))
        local.update_ttl("c", "passing", "fine")
        await local.close()

    async def after() -> None:
        local = start_local_state(tmp_path, wall_clock)
        assert (local.checks()["c"].status, local.checks()["c"].output) == ("critical", "")
        await local.close()

    simulate(before())
    wall_clock.now += 601
    simulate(after())


def test_removed_registrations_are_deleted_from_disk(tmp_path: Path) -> None:
    async def scenario() -> None:
        local = start_local_state(tmp_path)
        local.add_service(ServiceSpec(name="web", check=CheckSpec(ttl=TTL), connect=Connect(sidecar_service={})))
        local.add_check(CheckSpec(name="c", ttl=TTL))
        for check_id in ("c", "service:web"):
            local.update_ttl(check_id, "passing", "")
        local.set_node_maintenance(True, "")
        local.set_node_maintenance(False, "")
        local.remove_service("web")
        local.remove_check("c")
        await local.close()

    simulate(scenario())
    assert read_files(tmp_path) == {}


def test_file_definitions_override_persisted_ones(tmp_path: Path) -> None:
    from_file = ServiceSpec(name="web", port=1, check=CheckSpec(ttl=TTL))

    async def before() -> None:
        local = start_local_state(tmp_path)
        local.add_service(ServiceSpec(name="web", port=2, check=CheckSpec(ttl=MINUTE)))
        await local.close()

    async def after() -> None:
        local = create_local_state(data_dir=tmp_path)
        local.start([from_file], [CheckSpec(name="c", ttl=TTL)])
        assert local.services()["web"].port == 1
        await local.close()

    simulate(before())
    assert len(read_files(tmp_path)) == 2
    simulate(after())
    assert read_files(tmp_path) == {}


@pytest.mark.parametrize("content", [b"", b"{", b'{"Service": 5}', b"\xff\xfe", b'{"Token":"","Service":{"ID":'])
def test_corrupt_file_is_logged_and_renamed(tmp_path: Path, content: bytes, caplog: pytest.LogCaptureFixture) -> None:
    async def before() -> None:
        local = start_local_state(tmp_path)
        local.add_service(ServiceSpec(name="damaged"))
        local.add_service(ServiceSpec(name="intact"))
        await local.close()

    async def after() -> None:
        local = start_local_state(tmp_path)
        assert set(local.services()) == {"intact"}
        await local.close()

    simulate(before())
    corrupt = tmp_path / "services" / file_name("damaged")
    corrupt.write_bytes(content)
    with caplog.at_level(logging.ERROR):
        simulate(after())
    assert [record.__dict__["fields"]["file"] for record in caplog.records] == [corrupt]
    assert corrupt.with_suffix(".corrupt").read_bytes() == content
    caplog.clear()
    simulate(after())
    assert caplog.records == []


def test_check_of_missing_service_is_not_restored(tmp_path: Path) -> None:
    async def before() -> None:
        local = start_local_state(tmp_path)
        local.add_service(ServiceSpec(name="web", check=CheckSpec(ttl=TTL)))
        await local.close()

    async def after() -> None:
        local = start_local_state(tmp_path)
        assert local.checks() == {}
        await local.close()

    simulate(before())
    (tmp_path / "services" / file_name("web")).unlink()
    simulate(after())
    assert read_files(tmp_path) == {}


def test_forbidden_script_check_is_not_restored_but_stays_on_disk(tmp_path: Path) -> None:
    async def before() -> None:
        local = start_local_state(tmp_path, enable_script_checks=True)
        local.add_check(CheckSpec(name="s", args=["true"], interval=MINUTE))
        await local.close()

    async def after() -> None:
        local = start_local_state(tmp_path)
        assert local.checks() == {}
        await local.close()

    simulate(before())
    simulate(after())
    assert len(read_files(tmp_path)) == 1


def test_nothing_is_persisted_without_data_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        local = start_local_state(None)
        local.add_service(ServiceSpec(name="web", check=CheckSpec(ttl=TTL)))
        local.update_ttl("service:web", "passing", "")
        local.remove_service("web")
        await local.close()

    monkeypatch.chdir(tmp_path)
    simulate(scenario())
    assert read_files(tmp_path) == {}


CONSUL_SERVICE = (
    '{"Token":"","Service":{"ID":"web","Service":"web","Tags":["a"],"Address":"","Meta":null,"Port":80,"Weights":{"Passing":1,'
    '"Warning":1},"EnableTagOverride":false,"Proxy":{"MeshGateway":{},"Expose":{}},"Connect":{},"CreateIndex":0,'
    '"ModifyIndex":0},"Source":"remote"}'
)
CONSUL_CHECK = (
    '{"Check":{"Node":"vm","CheckID":"h","Name":"h","Status":"critical","Notes":"","Output":"","ServiceID":"web","ServiceName":'
    '"web","ServiceTags":null,"Type":"http","Definition":{},"CreateIndex":0,"ModifyIndex":0},"ChkType":{"CheckID":"","Name":"h",'
    '"Status":"","Notes":"","ScriptArgs":null,"HTTP":"http://127.0.0.1:1/","Header":{"A":["b"]},"Method":"","Body":"","TCP":"",'
    '"Interval":10000000000,"AliasNode":"","AliasService":"","DockerContainerID":"","Shell":"","GRPC":"","GRPCUseTLS":false,'
    '"TLSSkipVerify":false,"Timeout":3000000000,"TTL":0,"SuccessBeforePassing":0,"FailuresBeforeCritical":0,"ProxyHTTP":"",'
    '"ProxyGRPC":"","DeregisterCriticalServiceAfter":0,"OutputMaxSize":0},"Token":"","Source":"remote"}'
)
CONSUL_MAINTENANCE = (
    '{"Check":{"Node":"vm","CheckID":"_node_maintenance","Name":"Node Maintenance Mode","Status":"critical","Notes":"why",'
    '"Output":"","ServiceID":"","ServiceName":"","ServiceTags":null,"Type":"maintenance","Definition":{},"CreateIndex":0,'
    '"ModifyIndex":0},"ChkType":null,"Token":"","Source":"local"}'
)


def test_consul_data_directory_is_restored(tmp_path: Path) -> None:
    for directory, key, content in (
        ("services", "web", CONSUL_SERVICE),
        ("checks", "h", CONSUL_CHECK),
        ("checks", "_node_maintenance", CONSUL_MAINTENANCE),
    ):
        (tmp_path / directory).mkdir(exist_ok=True)
        (tmp_path / directory / file_name(key)).write_text(content)

    async def scenario() -> None:
        local = start_local_state(tmp_path)
        assert (local.services()["web"].port, local.services()["web"].tags) == (80, ["a"])
        spec = local.check_entries["h"].spec
        assert spec is not None
        assert (spec.interval.seconds, spec.timeout.seconds, spec.header) == (10, 3, {"A": ["b"]})
        assert (local.checks()["h"].service_tags, local.checks()["_node_maintenance"].notes) == (["a"], "why")
        assert {check.node for check in local.checks().values()} == {"node1"}
        await local.close()

    simulate(scenario())


def write_newer_consul_file(directory: Path, key: str, content: object) -> Path:
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / hashlib.sha256(key.encode()).hexdigest()
    path.write_text(json.dumps(content))
    return path


def write_newer_consul_files(directory: Path) -> None:
    """Write a service with a passing TTL check, with the names and the additional fields of Consul 1.16."""
    service, check = json.loads(CONSUL_SERVICE), json.loads(CONSUL_CHECK)
    service["Service"] |= {"Tags": None, "PeerName": "", "Locality": None, "Proxy": {"Mode": "", "MeshGateway": {}, "Expose": {}}}
    check["Check"] |= {"Type": "ttl", "Interval": "", "Timeout": "", "ExposedPort": 0, "PeerName": ""}
    check["ChkType"] |= {"HTTP": "", "Interval": 0, "TTL": int(TTL), "H2PING": "", "H2PingUseTLS": False, "OSService": ""}
    state = {"CheckID": "h", "Output": "fine", "Status": "passing", "Expires": 1_800_000_600}
    write_newer_consul_file(directory / "services", "web", service)
    write_newer_consul_file(directory / "services/configs", "web", {"ServiceID": "web", "Defaults": {"ProxyConfig": None}})
    write_newer_consul_file(directory / "checks", "h", check)
    write_newer_consul_file(directory / "checks/state", "h", state)


def test_newer_consul_directory_keeps_ttl_result_and_deregistration(tmp_path: Path) -> None:
    write_newer_consul_files(tmp_path)

    async def scenario() -> None:
        local = start_local_state(tmp_path, WallClock())
        assert (local.checks()["h"].status, local.checks()["h"].output) == ("passing", "fine")
        assert {f"services/{file_name('web')}", f"checks/state/{file_name('h')}"} < set(read_files(tmp_path))
        local.remove_service("web")
        await local.close()

    simulate(scenario())
    assert read_files(tmp_path) == {}


@pytest.mark.parametrize(("modified_at", "status"), [(1, "passing"), (2**32, "warning")])
def test_newer_of_two_files_for_one_id_is_used(tmp_path: Path, modified_at: int, status: str) -> None:
    write_newer_consul_files(tmp_path)
    ours = tmp_path / "checks/state" / file_name("h")
    ours.write_text(json.dumps({"CheckID": "h", "Output": "", "Status": "warning", "Expires": 1_800_000_600}))
    os.utime(ours, (modified_at, modified_at))

    async def scenario() -> None:
        local = start_local_state(tmp_path, WallClock())
        assert local.checks()["h"].status == status
        await local.close()

    simulate(scenario())
    assert list(ours.parent.iterdir()) == [ours]


@pytest.mark.parametrize("check_id", ["service:web", "unknown"])
def test_corrupt_check_of_newer_consul_is_critical_until_registered(tmp_path: Path, check_id: str) -> None:
    write_newer_consul_files(tmp_path)
    write_newer_consul_file(tmp_path / "checks", check_id, "damaged")

    async def scenario() -> None:
        local = start_local_state(tmp_path, WallClock())
        (lost,) = [check for check in local.checks().values() if check.status == "critical"]
        assert lost.service_id == ("web" if check_id == "service:web" else "")
        local.add_check(CheckSpec(id=check_id, name="again", service_id="web", ttl=TTL))
        assert set(local.checks()) == {"h", check_id}
        await local.close()

    simulate(scenario())


SIDECAR = "api-sidecar-proxy"
DEFAULT_CHECKS = {f"service:{SIDECAR}:1", f"service:{SIDECAR}:2"}


def write_sidecar(directory: Path, fields: dict[str, Any], *, has_own_check: bool) -> None:
    """Write the service `api` with a TTL check, and its sidecar without the files of its default checks."""
    proxy = {"DestinationServiceName": "api", "DestinationServiceID": "api", "LocalServiceAddress": "10.0.0.2"}
    sidecar = {"Kind": "connect-proxy", "ID": SIDECAR, "Service": SIDECAR, "Port": 21000, "Proxy": proxy, **fields}
    write_newer_consul_file(directory / "services", "api", {"Service": {"ID": "api", "Service": "api"}})
    write_newer_consul_file(
        directory / "services", SIDECAR, {"Service": sidecar, "Token": "t", "LocallyRegisteredAsSidecar": True}
    )
    for service in ("api", SIDECAR)[: 1 + has_own_check]:
        check = {"CheckID": f"own-{service}", "Name": "own", "ServiceID": service}
        write_newer_consul_file(directory / "checks", f"own-{service}", {"Check": check, "ChkType": {"TTL": int(TTL)}})


@pytest.mark.parametrize(
    ("fields", "has_own_check", "address"),
    [
        ({"PeerName": ""}, False, "10.0.0.2:21000"),
        ({"PeerName": "", "Address": "fd00::1"}, True, "[fd00::1]:21000"),
        ({}, False, "10.0.0.2:21000"),
    ],
)
def test_sidecar_gets_the_checks_whose_files_consul_deletes(
    tmp_path: Path, fields: dict[str, Any], has_own_check: bool, address: str
) -> None:
    write_sidecar(tmp_path, fields, has_own_check=has_own_check)

    async def scenario() -> None:
        local = start_local_state(tmp_path)
        assert set(local.check_ids_of(SIDECAR)) - {f"own-{SIDECAR}"} == DEFAULT_CHECKS
        listening, alias = (local.check_entries[check_id] for check_id in sorted(DEFAULT_CHECKS))
        assert listening.spec is not None
        assert alias.spec is not None
        assert (listening.spec.tcp, alias.spec.alias_service, alias.token) == (address, "api", "t")
        assert (listening.check.status, alias.check.status) == ("critical", "critical")
        await local.close()

    simulate(scenario())
    simulate(scenario())


def test_sidecar_of_an_older_agent_keeps_only_its_own_check(tmp_path: Path) -> None:
    write_sidecar(tmp_path, {"Meta": {"PeerName": ""}}, has_own_check=True)

    async def scenario() -> None:
        local = start_local_state(tmp_path)
        assert set(local.check_ids_of(SIDECAR)) == {f"own-{SIDECAR}"}
        await local.close()

    simulate(scenario())


@pytest.mark.parametrize("directory", ["checks/state", "checks/alive"])
def test_corrupt_status_is_deleted_without_an_alarm(tmp_path: Path, directory: str, caplog: pytest.LogCaptureFixture) -> None:
    async def before() -> None:
        local = start_local_state(tmp_path)
        local.add_service(ServiceSpec(name="web", check=CheckSpec(ttl=TTL)))
        local.update_ttl("service:web", "passing", "fine")
        await local.close()

    async def after() -> None:
        local = start_local_state(tmp_path)
        # Without the heartbeat, the result may be from before a reboot.
        assert [(check.type, check.status) for check in local.checks().values()] == [("ttl", "critical")]
        await local.close()

    simulate(before())
    [corrupt] = (tmp_path / directory).iterdir()
    corrupt.write_bytes(b"")
    with caplog.at_level(logging.WARNING):
        simulate(after())
    assert caplog.records == []
    assert set(read_files(tmp_path)) == {f"services/{file_name('web')}", f"checks/{file_name('service:web')}"}
    assert not list(tmp_path.rglob("*.corrupt"))
