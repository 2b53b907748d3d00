"""What the start rejects is also rejected by `validate`, `doctor`, a reload and a dry run, with the same file and line."""

import asyncio
import json
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec
import pytest

from discovery.config.definitions import SHAPES, Nested
from discovery.config.load import Sources, load
from discovery.config.sources.tree import ConfigError
from discovery.daemon.agent import Agent as AgentInProcess
from discovery.features.migration.takeover.unit import describe_unit_override
from discovery.syntax.duration import Duration
from discovery.telemetry import LogOptions, Logs
from tests.framework.agents import HTTP_PORT, Agent, fresh_address
from tests.framework.command_line import Result, run_in_process
from tests.framework.samples.invalid_definitions import INVALID_CHECKS, INVALID_SERVICES
from tests.framework.schema import SCHEMA
from tests.framework.waiting import until

VALID = 'service { name = "kept" }\n'
ADDED = 'service { name = "added" }\nwatches = [{ type = "nodes" args = ["true"] }]\n'


def convert(spec: msgspec.Struct, shape: str) -> dict[str, object]:
    """Return a definition as a file has it."""
    found: dict[str, object] = {}
    default = type(spec)()
    for name, kind in SHAPES[shape].items():
        value = getattr(spec, name, None)
        # In a file, an omitted weight is 1.
        if shape == "weights" or value != getattr(default, name, None):
            if isinstance(kind, Nested):
                assert value is not None
                found[name] = convert(value, kind.shape)
            else:
                found[name] = str(value) if isinstance(value, Duration) else value
    return found


CHECKS = [convert(check, "check") for check, _ in INVALID_CHECKS]
INVALID: list[Mapping[str, object]] = [
    *({"service": convert(service, "service")} for service, _ in INVALID_SERVICES),
    *({"service": {"name": "x", "check": check}} for check in CHECKS),
    *({"check": {"name": "x", **check}} for check in CHECKS),
    {"check": {"ttl": "1s"}},
    {"check": {"name": "x", "ttl": "1s", "service_id": "only-in-the-api"}},
    {"check": {"name": "x", "args": ["true"], "interval": "1s"}},
    {"service": {"name": "x", "connect": {"sidecar_service": {"id": "own"}}}},
    {"service": {"name": "x", "port": 1, "connect": {"sidecar_service": {"proxy": {"upstreams": [{"local_bind_port": 1}]}}}}},
    {"watches": [{"type": "key", "args": ["true"]}]},
    {"config_entries": {"bootstrap": [{"kind": "unknown", "name": "x"}]}},
    {"ca_file": "missing.pem"},
    {"enable_syslog": True, "syslog_facility": "unknown"},
]


def write_base(directory: Path, address: str) -> None:
    data = directory / "data"
    (directory / "a.hcl").write_text(f'server = true bootstrap = true bind_addr = "{address}" data_dir = "{data}"\n{VALID}')


def run(*arguments: str, address: str = "") -> Result:
    return run_in_process(*arguments, address=f"{address or fresh_address()}:{HTTP_PORT}", variables={})


def start(directory: Path) -> str:
    """Return the error of a start."""

    async def start_and_stop() -> None:
        sources = Sources(paths=(directory,))
        agent = AgentInProcess(SCHEMA, sources, load(SCHEMA.features, sources), logs)
        await agent.start()
        await agent.stop()

    logs = Logs(LogOptions())
    try:
        with pytest.raises(ConfigError) as caught:
            asyncio.run(start_and_stop())
    finally:
        logs.close()
    return str(caught.value)


def assert_refused(directory: Path, error: str) -> None:
    validation = run("validate", "-require-certificates", str(directory))
    for result in (validation, run("migrate", "consul", "-dry-run", f"-config-dir={directory}")):
        assert result.code == 1
        assert error in result.err
    assert read_first_error(directory) == error


def read_first_error(directory: Path) -> str:
    findings = json.loads(run("doctor", "-format=json", f"-config-dir={directory}").out)
    return next(str(finding["Text"]) for finding in findings if finding["Level"] == "error")


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    directory, address = tmp_path_factory.mktemp("approval"), fresh_address()
    write_base(directory, address)
    agent = Agent(directory, "running", f"-config-dir={directory}", "-ui", address=address)
    try:
        agent.start()
        until(lambda: agent.http("GET", "/v1/agent/services"), "the HTTP API")
        agent.http("PUT", "/v1/agent/service/register", {"Name": "only-in-the-api"})
        yield agent
    finally:
        agent.kill()


@pytest.mark.parametrize("document", INVALID, ids=lambda document: json.dumps(document)[:70])
def test_invalid_definition_is_refused_everywhere(agent: Agent, document: Mapping[str, object]) -> None:
    directory = agent.data_dir.parent
    (directory / "b.json").write_text(f"\n\n{json.dumps(document)}")
    (directory / "c.hcl").write_text(ADDED)
    error = start(directory)
    assert f"({directory}/b.json:3:" in error
    assert_refused(directory, error)
    reload = run("reload", address=agent.address)
    assert reload.code == 1
    assert error in reload.err
    assert agent.http("GET", "/v1/agent/services").keys() == {"kept", "only-in-the-api"}


def test_start_prints_the_address_of_the_web_interface(agent: Agent) -> None:
    until(lambda: f"Web UI: http://{agent.address}:{HTTP_PORT}/ui/\n" in agent.log(), "the address")


def test_data_directory_of_a_later_release_is_refused(tmp_path: Path) -> None:
    write_base(tmp_path, fresh_address())
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "format-version").write_text("99")
    error = start(tmp_path)
    assert "has format 99" in error
    assert error in run("validate", str(tmp_path)).err
    assert read_first_error(tmp_path) == error
    assert run("validate", f"-data-dir={tmp_path}/other", str(tmp_path)).code == 0


@pytest.mark.parametrize("key", ["data_dir", "log_file", "pid_file"])
def test_directory_that_cannot_be_written_is_named(tmp_path: Path, key: str) -> None:
    write_base(tmp_path, fresh_address())
    (tmp_path / "b.hcl").write_text(f'{key} = "/proc/discovery/x"')
    error = read_first_error(tmp_path).removesuffix(".")
    assert f" for {key}: " in error
    assert error.endswith(f"({tmp_path}/b.hcl:1:1)")
    dry_run, validation = run("migrate", "consul", "-dry-run", f"-config-dir={tmp_path}"), run("validate", str(tmp_path))
    assert (dry_run.code, error in dry_run.err) == (1, True)
    assert (validation.code, error in validation.err) == (0, True)


def test_file_of_another_user_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_base(tmp_path, fresh_address())
    file = tmp_path / "data" / "services" / "web"
    file.parent.mkdir(parents=True)
    file.touch()
    # Permissions do not apply to root, who may run this test.
    access = os.access
    monkeypatch.setattr(os, "access", lambda path, mode: path != file and access(path, mode))
    assert read_first_error(tmp_path).startswith(f"Cannot use {file}: Permission denied")


def test_unit_override_has_the_new_data_directory() -> None:
    arguments, paths = ["-config-dir=/etc/consul.d", "-data-dir=/srv/100% new"], [Path("/etc/consul.d")]
    lines = [line.strip() for line in describe_unit_override(arguments, paths).splitlines()]
    assert "ExecStart=/usr/bin/discovery agent -config-dir=/etc/consul.d '-data-dir=/srv/100%% new'" in lines
    assert "ExecReload=/usr/bin/discovery validate -quiet -require-certificates '-data-dir=/srv/100%% new' /etc/consul.d" in lines
    assert "validate" not in describe_unit_override([*arguments, "-server"], paths)


@pytest.mark.parametrize("user", [0, 4711])
def test_unit_override_lifts_limits_that_block_the_old_directories(user: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "getuid", lambda: user)
    lines = describe_unit_override(["-data-dir=/opt/new"], []).split()
    assert ("ProtectSystem=full" in lines, "CapabilityBoundingSet=~" in lines) == (True, user == 0)


def test_server_without_other_members_leaves_at_once(tmp_path: Path) -> None:
    agent = Agent(tmp_path, "alone", "-dev", '-hcl=performance { leave_drain_time = "1h" }').start()
    try:
        agent.ready()
        assert run("leave", address=agent.address).code == 0
        assert agent.wait() == 0
        assert "leave timed out" not in agent.log()
    finally:
        agent.kill()
