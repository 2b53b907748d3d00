"""`services register` uses all that its files declare, or nothing."""

from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, Agent, run_agent
from tests.framework.command_line import FakeAgent, run_in_process

SERVICE = 'service { name = "db" }'
CHECK = 'check { name = "port" service_id = "db" ttl = "1h" }'
TTL = '{ ttl = "1h" }'


def test_checks_are_the_same_as_in_the_configuration_directory(tmp_path: Path) -> None:
    files = tmp_path / "files"
    files.mkdir()
    inline = [
        "",
        "check {}",
        f"check {TTL}",
        f"checks = [{TTL}]",
        f"check {TTL} checks = [{TTL}]",
        'check { id = "c" ttl = "1h" }',
    ]
    for number, text in enumerate(inline):
        (files / f"service{number}.hcl").write_text(f'service {{ name = "db" id = "db{number}" {text} }}')
        (files / f"check{number}.hcl").write_text(f"""checks = [
            {{ name = "name{number}" service_id = "db{number}" ttl = "1h" }},
            {{ name = "other" id = "id{number}" service_id = "db{number}" ttl = "1h" status = "warning" }},
        ]""")

    def list_checks(agent: Agent) -> dict[str, list[str]]:
        checks = agent.http("GET", "/v1/agent/checks")
        return {key: [check[name] for name in ("Name", "ServiceID", "Status")] for key, check in checks.items()}

    with run_agent(tmp_path, "a", "-dev", f"-config-dir={files}") as configured, run_agent(tmp_path, "b", "-dev") as agent:
        address = f"{agent.address}:{HTTP_PORT}"
        for arguments in ([files], sorted(files.iterdir())):
            assert run_in_process("services", "register", *map(str, arguments), address=address).code == 0
            assert list_checks(agent) == list_checks(configured)
            assert run_in_process("services", "deregister", *map(str, arguments), address=address).code == 0
            assert list_checks(agent) == {}


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"a.hcl": SERVICE + CHECK.replace('"db"', '"other"')}, "does not belong to a service"),
        ({"a.hcl": SERVICE + 'check { name = "disk" ttl = "1h" }'}, "does not belong to a service"),
        ({"a.hcl": CHECK}, "does not belong to a service"),
        ({"web.conf": SERVICE}, "web.conf has definitions"),
        ({"a.hcl": SERVICE, "checks.conf": CHECK}, "checks.conf has definitions"),
        ({"a.hcl.bak": SERVICE}, "defines no service"),
        ({"a.hcl": "server = true"}, "defines no service"),
        ({}, "defines no service"),
        ({"a.hcl": "server = 1"}, "'server' expected type 'bool'"),
        ({"a.hcl": "="}, "unexpected '='"),
    ],
)
def test_unusable_declaration_prevents_all_registrations(
    fake_agent: FakeAgent, tmp_path: Path, files: dict[str, str], message: str
) -> None:
    (tmp_path / "good.hcl").write_text('service { name = "good" }')
    (tmp_path / "more").mkdir()
    for name, text in files.items():
        (tmp_path / "more" / name).write_text(text)
    result = fake_agent.run("services", "register", "good.hcl", "more", directory=tmp_path)
    assert (result.code, fake_agent.request_lines) == (1, [])
    assert message in result.err


def test_other_settings_and_disabled_files_are_ignored(fake_agent: FakeAgent, tmp_path: Path) -> None:
    (tmp_path / "a.hcl").write_text(f'{SERVICE} services = [{{ name = "web" }}] server = true')
    (tmp_path / "agent.json").write_text('{"server": true}')
    (tmp_path / "check.hcl.bak").write_text(CHECK)
    fake_agent.set_response("PUT /v1/agent/service/register", b"")
    assert fake_agent.run("services", "register", str(tmp_path)) == (0, "Registered service: db\nRegistered service: web\n", "")
