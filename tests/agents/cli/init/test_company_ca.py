"""Certificates from a company's CA: what the commands write, and what they report.

The scenario of docs/operations/tls.md runs a cluster with an intermediate CA.
"""

import shutil
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import pkcs12
from cryptography.x509.oid import ExtendedKeyUsageOID

from tests.framework.agents import Agent
from tests.framework.certificates import Ca
from tests.framework.operations.doctor import examine
from tests.framework.operations.tls import SERVER_NAME, VERIFY
from tests.framework.waiting import until

from .cluster_directory import RENEW, fail_without_changes, succeed
from .cluster_directory import root as root


def install(signer: Ca, *chain: Ca) -> None:
    Path("consul-agent-ca.pem").write_text("".join(Path(one.file).read_text() for one in (signer, *chain)))
    Path("consul-agent-ca-key.pem").write_text(signer.export_key())


def list_issuers(path: str) -> list[str]:
    return [one.issuer.rfc4514_string()[3:] for one in x509.load_pem_x509_certificates(Path(path).read_bytes())]


def test_each_certificate_has_the_chain_and_agents_trust_only_the_root(root: Ca, tmp_path: Path) -> None:
    install(Ca(tmp_path, "team", Ca(tmp_path, "division", root)), root)
    for command in (("init", "a"), ("tls", "cert", "create", "-cli"), RENEW):
        assert "Not renewed" not in succeed(*command).err
        assert list_issuers("a/tls/agent.pem") == ["team", "division", "root"]
        assert len(pkcs12.load_key_and_certificates(Path("operator/browser.p12").read_bytes(), b"discovery")[2]) == 2
    assert list_issuers("dc1-cli-consul-0.pem") == ["team", "division", "root"]
    assert Path("a/tls/ca.pem").read_text() == Path(root.file).read_text()


def test_unrelated_root_in_the_bundle_is_not_trusted(root: Ca, tmp_path: Path) -> None:
    install(Ca(tmp_path, "team", root), Ca(tmp_path, "other"), root)
    succeed("init", "a")
    assert list_issuers("a/tls/ca.pem") == ["root"]


@pytest.mark.parametrize("command", [("init", "a"), ("tls", "init", "a")])
def test_incomplete_chain_is_rejected(command: tuple[str, ...], root: Ca, tmp_path: Path) -> None:
    intermediate = Ca(tmp_path, "team", root)
    install(intermediate)
    assert "consul-agent-ca.pem has no root CA" in fail_without_changes(*command)
    install(intermediate, Ca(tmp_path, "other"))
    assert "unable to get local issuer certificate" in fail_without_changes(*command)


def test_unused_ca_signs_nothing_for_agents_that_trust_the_company(root: Ca) -> None:
    succeed("init", "a")
    for directory in ("a", "client", "operator", "prometheus"):
        for source, name in zip((root.file, *root.issue(directory, SERVER_NAME)), ("ca", "agent", "agent-key"), strict=True):
            shutil.copy(source, f"{directory}/tls/{name}.pem")
    assert "a/tls/agent.pem is from CN=root, not from the CA in consul-agent-ca.pem" in fail_without_changes(*RENEW)
    for command in ((*RENEW, "a/tls/agent.pem"), ("tls", "cert", "create", "-cli")):
        assert "Agents that trust a/tls/ca.pem would reject" in fail_without_changes(*command)
    succeed("init", "-overwrite", "a")
    Path("consul-agent-ca-key.pem").unlink()
    assert "agents that trust a/tls/ca.pem would reject" in succeed("init", "-client=web", "a").err
    assert not Path("web/tls/agent.pem").exists()


def test_renewal_changes_the_issuer_only_of_named_files_once_all_agents_trust_it(root: Ca) -> None:
    succeed("init", "a")
    install(root)
    for directory, problem in (("a", "a/tls/ca.pem"), ("client", "client/tls/ca.pem")):
        assert f"trust {problem} would reject" in fail_without_changes(*RENEW, "a/tls/agent.pem")
        with Path(directory, "tls/ca.pem").open("a") as file:
            file.write(Path(root.file).read_text())
    assert "tls cert renew */tls/agent.pem" in fail_without_changes(*RENEW)
    # Renewal does not need the host's key.
    Path("a/tls/agent-key.pem").unlink()
    succeed(*RENEW, "a/tls/agent.pem")
    assert list_issuers("a/tls/agent.pem") == ["root"]


def test_renewal_from_another_directory_checks_the_agents_trust(root: Ca, monkeypatch: pytest.MonkeyPatch) -> None:
    succeed("init", "a")
    install(root)
    monkeypatch.chdir("a")
    command = (*RENEW, "-ca=../consul-agent-ca.pem", "-key=../consul-agent-ca-key.pem", "tls/agent.pem")
    assert "Agents that trust tls/ca.pem would reject" in fail_without_changes(*command)


def test_certificate_expires_with_its_intermediate(root: Ca, tmp_path: Path) -> None:
    install(Ca(tmp_path, "team", root), root)
    end = x509.load_pem_x509_certificate(Path("consul-agent-ca.pem").read_bytes()).not_valid_after_utc
    succeed("init", "-days=20000", "a")
    assert f"a/tls/agent.pem, valid until {end:%Y-%m-%d}" in succeed(*RENEW, "-days=20000", "-expires-within=19000").out


def test_renewal_keeps_a_key_in_the_certificate_file(root: Ca) -> None:
    install(root)
    Path("both.pem").write_text("".join(Path(path).read_text() for path in root.issue("both")))
    assert "contains more than a certificate" in fail_without_changes(*RENEW, "both.pem")


@pytest.mark.usefixtures("root")
def test_ca_key_is_needed_only_to_sign() -> None:
    succeed("init", "a")
    Path("consul-agent-ca-key.pem").unlink()
    succeed("init", "-overwrite", "-backup-dir=/mnt", "a")
    succeed(*RENEW, "-expires-within=30")
    assert "web needs a new certificate, so provide the CA key" in fail_without_changes("init", "-client=web", "a")


@pytest.mark.parametrize("is_server", [False, True])
@pytest.mark.parametrize(
    "fault", ["none", "no root", "sibling", "other root", "expired", "server usage", "client usage", "other name"]
)
def test_validate_warns_of_what_a_peer_rejects(fault: str, is_server: bool, root: Ca, tmp_path: Path) -> None:
    signer = Ca(tmp_path, "team", root)
    usages = {"server usage": ExtendedKeyUsageOID.SERVER_AUTH, "client usage": ExtendedKeyUsageOID.CLIENT_AUTH}
    name = "other" if fault == "other name" else SERVER_NAME
    certificate, key = signer.issue("agent", name, days=-1 if fault == "expired" else 1, usage=usages.get(fault))
    trusted = {"no root": signer, "sibling": Ca(tmp_path, "sibling", root), "other root": Ca(tmp_path, "other")}.get(fault, root)
    Path("agent.hcl").write_text(
        f'data_dir = "{tmp_path}" bind_addr = "127.0.0.1" server = {str(is_server).lower()} verify_raft_hostname = false\n'
        f'ca_file = "{trusted.file}" cert_file = "{certificate}" key_file = "{key}" {VERIFY}'
    )
    is_accepted = fault in ("none", "no root") or (not is_server and fault in ("client usage", "other name"))
    assert (f"reject {certificate}: " not in succeed("validate", "agent.hcl").err) == is_accepted


@pytest.mark.processes("real clock")  # `doctor` runs its checks in threads.
def test_reload_and_doctor_warn_of_a_missing_intermediate(tmp_path: Path) -> None:
    root = Ca(tmp_path, "root")
    intermediate = Ca(tmp_path, "team", root)
    certificate, key = intermediate.issue("agent", SERVER_NAME, days=365)
    settings = f'-hcl=ca_file = "{root.file}" cert_file = "{certificate}" key_file = "{key}" {VERIFY}'
    agent = Agent(tmp_path, "server", "-server", "-bootstrap", settings).start().ready()
    try:
        assert "reject" not in agent.log()
        Path(certificate).write_text(Path(certificate).read_text().removesuffix(Path(intermediate.file).read_text()))
        problem = f"reject {certificate}: unable to get local issuer certificate"
        until(lambda: problem in agent.log() and "using the new ones" in agent.log(), "the warning")
        assert problem in examine(agent)["warning certificates"]
    finally:
        agent.kill()
