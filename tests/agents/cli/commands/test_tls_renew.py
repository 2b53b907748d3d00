"""Tests of the files that `tls cert renew` finds by itself."""

from pathlib import Path

import pytest

from tests.framework.certificates import Ca
from tests.framework.command_line import run_in_process


def run(*arguments: str) -> str:
    result = run_in_process("tls", *arguments, address="", variables={})
    assert result.code == 0, result.err
    return result.err


@pytest.mark.parametrize("has_new_ca", [False, True])
def test_each_certificate_is_renewed_or_named(has_new_ca: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    run("ca", "create")
    run("cert", "create", "-cli")
    run("cert", "create", "-client")
    Path("host/tls").mkdir(parents=True)
    Path("host/tls/ca.pem").write_bytes(Path("consul-agent-ca.pem").read_bytes())
    Path("dc1-client-consul-0.pem").rename("host/moved.crt")
    Path("with-key.pem").write_text(Path("dc1-cli-consul-0.pem").read_text() + Path("dc1-cli-consul-0-key.pem").read_text())
    Path("browser.p12").write_bytes(b"\x30\x82")
    Ca(tmp_path, "other").issue("foreign", "server.dc1.consul")
    if has_new_ca:
        Path("consul-agent-ca.pem").unlink()
        Path("consul-agent-ca-key.pem").unlink()
        run("ca", "create")
    run("cert", "create", "-server")
    before = {path: path.read_bytes() for path in Path().rglob("*.*")}

    named = [line.split()[3] for line in run("cert", "renew").splitlines()]

    own = {"dc1-cli-consul-0.pem", "host/moved.crt"}
    assert set(named) == {"browser.p12", "foreign.pem", "with-key.pem"} | (own if has_new_ca else set())
    if has_new_ca:
        assert all(Path(name).read_bytes() == before[Path(name)] for name in own)
        run("cert", "renew", *own)
    assert {str(path) for path, data in before.items() if path.read_bytes() != data} == own | {"dc1-server-consul-0.pem"}
