"""Tests of `validate`: output and exit codes."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from discovery.__main__ import load_schema
from discovery.cli.commands import validate
from tests.framework.certificates import Ca
from tests.framework.paths import ROOT

SERVER = 'data_dir = "d"\nbind_addr = "127.0.0.1"\nnode_name = "n"\nserver = true\nbootstrap_expect = 3\n'


def run(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str, str]:
    code = validate.VALIDATE(arguments, load_schema)
    out, err = capsys.readouterr()
    return code, out, err


def test_validate_accepts_valid_configuration(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    (tmp_path / "a.hcl").write_text(SERVER)
    valid = (0, "Configuration is valid!\n", "bootstrap_expect > 0: expecting 3 servers\n")
    assert run(capsys, str(tmp_path)) == valid
    assert run(capsys, str(tmp_path / "a.hcl")) == valid
    assert run(capsys, "-quiet", str(tmp_path)) == (0, "", "")


def test_validate_merges_all_files(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    one, two = tmp_path / "one.hcl", tmp_path / "two.json"
    one.write_text('data_dir = "/d"\nbind_addr = "127.0.0.1"\nnode_name = "n"\n')
    two.write_text('{"bootstrap_expect": 3}')
    code, out, err = run(capsys, str(one), str(two))
    assert (code, out) == (1, "")
    assert err == f"Config validation failed: 'bootstrap_expect > 0' requires 'server = true' ({two}:1:2)\n"


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('service { name = "web" port = 80 connect { sidecar_service {} } }', ""),
        ('service { name = "web" check { args = ["true"] interval = "5s" } }', ""),
        ('check { name = "c" service_id = "in-another-file" ttl = "5s" }', ""),
        ('watches = [{ type = "key" key = "a" args = ["true"] }]', ""),
        ('service { name = "web" prot = 80 }', "prot"),
        ('service { name = "web" check { http = "http://localhost" } }', "Interval"),
        ('check { name = "c" service_id = "in-another-file" }', "check 'c'"),
        ('bind_addr = "nowhere"', "nowhere"),
    ],
)
def test_partial_checks_one_file_without_the_others(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, text: str, error: str
) -> None:
    (file := tmp_path / "source").write_text(text)
    assert run(capsys, "-config-format=hcl", str(file))[0] == 1
    code, _, printed = run(capsys, "-partial", "-config-format=hcl", str(file))
    assert code == (1 if error else 0)
    assert error in printed if error else printed == ""


def test_config_format_applies_to_all_files(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    file = tmp_path / "a.conf"
    file.write_text(SERVER)
    assert run(capsys, str(file))[0] == run(capsys, "-partial", str(file))[0] == 1
    assert run(capsys, "-config-format=hcl", str(file))[0] == 0
    code, _, err = run(capsys, "-config-format", "yaml", str(file))
    assert (code, err) == (1, "Config validation failed: config: -config-format must be either 'hcl' or 'json'\n")


def test_quiet_validate_still_prints_errors(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    file = tmp_path / "a.hcl"
    file.write_text("serverr = true\n")
    message = (
        f"Config validation failed: failed to parse {file}: 1 error occurred:\n"
        f"\t* invalid config key serverr ({file}:1:1; nearest known key: server)\n\n"
    )
    assert run(capsys, str(file)) == run(capsys, "-quiet", str(file)) == (1, "", message)


def test_certificates_are_read(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    (cert, key), (_, other_key) = ca.issue("a"), ca.issue("b")
    file = tmp_path / "a.hcl"

    def said(settings: str) -> str:
        file.write_text(f"{SERVER}{settings}\n")
        code, _, err = run(capsys, str(file))
        assert code == (1 if "failed" in err else 0)
        return err.removeprefix("Config validation failed: TLS configuration: ").strip()

    assert said(f'ca_file = "{ca.file}" cert_file = "{cert}" key_file = "{key}"').startswith("bootstrap_expect")
    mismatch = f"cert_file {cert} and key_file {other_key} can't be used: the key does not belong to the certificate"
    assert said(f'cert_file = "{cert}" key_file = "{other_key}"') == f"{mismatch} ({file}:6:1)"
    assert said(f'tls {{ https {{ cert_file = "{cert}" key_file = "{other_key}" }} }}') == f"{mismatch} ({file}:6:15)"
    assert said(f'ca_file = "/gone" cert_file = "{cert}" key_file = "{other_key}"') == f"{mismatch} ({file}:6:19)"
    assert said(f'cert_file = "{key}" key_file = "/gone"').startswith(f"cert_file {key} can't be used")
    assert said(f'ca_file = "{key}"') == f"ca_file {key} can't be used: it holds no certificate in PEM ({file}:6:1)"
    assert said(f'ca_path = "{ca.file}"').startswith("bootstrap_expect")
    assert said(f'ca_path = "{key}"') == f"ca_path {key} holds no certificate in PEM ({file}:6:1)"
    assert said("verify_incoming = true") == f"verify_incoming is set without cert_file and key_file, set both ({file}:6:1)"


@pytest.mark.parametrize("arguments", [(), ("",), ("-quiet",)])
def test_validate_requires_a_path(capsys: pytest.CaptureFixture[str], arguments: tuple[str, ...]) -> None:
    assert run(capsys, *arguments) == (1, "", "Must specify at least one config file or directory\n")


def test_validate_sets_the_exit_code_of_the_process(tmp_path: Path) -> None:
    (tmp_path / "a.hcl").write_text(SERVER)
    command = [sys.executable, "-m", "discovery", "validate"]
    good = subprocess.run([*command, str(tmp_path)], capture_output=True, text=True, check=False)
    assert (good.returncode, good.stdout) == (0, "Configuration is valid!\n")
    bad = subprocess.run([*command, str(tmp_path / "gone")], capture_output=True, text=True, check=False)
    assert (bad.returncode, bad.stdout) == (1, "")
    assert bad.stderr.startswith("Config validation failed: config: Open failed on ")
    invalid = subprocess.run([*command, "-bogus"], capture_output=True, text=True, check=False)
    assert (invalid.returncode, invalid.stderr.splitlines()[0]) == (1, "flag provided but not defined: -bogus")


@pytest.mark.parametrize(
    "settings",
    [
        'tls { defaults { ca_file = "/gone" } }',
        'tls { https { ca_path = "/gone" } }',
        'tls { grpc { cert_file = "/gone" key_file = "/gone.key" } }',
        'ca_file = "/gone" cert_file = "/gone.crt" key_file = "/gone.key" verify_incoming = true verify_server_hostname = true '
        "auto_encrypt { allow_tls = true } enable_agent_tls_for_checks = true",
    ],
)
def test_missing_certificate_is_an_error_only_for_the_reload(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, settings: str
) -> None:
    (file := tmp_path / "a.hcl").write_text(SERVER + settings)
    for flags in ((), ("-partial",)):
        code, _, err = run(capsys, *flags, str(file))
        assert (code, "/gone can't be used: no such file or directory" in err) == (0, True)
    unit = (ROOT / "packaging/discovery.service").read_text()
    (reload_flags,) = re.findall(r"ExecReload=\S+ validate (.*) /etc/discovery", unit)
    code, _, err = run(capsys, *reload_flags.split(), str(file))
    assert (code, "/gone" in err) == (1, True)
