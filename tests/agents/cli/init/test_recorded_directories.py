"""The directory of `init` from every release, and the TLS procedures of earlier manuals in it.

Each archive in `recorded/` is named after its commit. After a release, run its `init` in an empty directory, and add the result:

    discovery init -client=10.77.0.9 10.77.0.1 10.77.0.2 10.77.0.3
    discovery init -dc=dc2 10.78.0.1
    tar --owner=0 --group=0 --sort=name -cJf ../COMMIT.tar.xz .
"""

import datetime
import json
import shutil
import tarfile
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from discovery.cli.certificates import encode_certificates, load_key
from tests.framework.command_line import read_working_directory
from tests.framework.operations.tls import SERVER_NAME
from tests.release import PREVIOUS_COMMIT
from tests.unit.config.helpers import load_fragments

from .cluster_directory import RENEW, fail_without_changes, succeed
from .cluster_directory import root as root

RECORDED = Path(__file__).with_name("recorded")
COMMITS = sorted(path.name.partition(".")[0] for path in RECORDED.iterdir())
SERVERS = ["10.77.0.1", "10.77.0.2", "10.77.0.3"]
NEW_SERVER = "10.77.0.4"
CA = Path("consul-agent-ca.pem")


def read_certificate(path):
    return x509.load_pem_x509_certificate(Path(path).read_bytes())


def redate_ca(days):
    """Make the CA expire in `days` days, with the same name, key and extensions, so that the recordings never expire."""
    old, now = read_certificate(CA), datetime.datetime.now(datetime.UTC)
    dates = (now - datetime.timedelta(days=400), now + datetime.timedelta(days=days))
    builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), old.serial_number, *dates)
    for extension in old.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    data = encode_certificates(builder.sign(load_key("consul-agent-ca-key.pem"), hashes.SHA256()))
    for path in (CA, *Path().glob("*/tls/ca.pem")):
        path.write_bytes(data)


@pytest.fixture(params=COMMITS)
def recorded_ca(request, root):
    """Unpack a recording into the working directory, and return its CA as it was recorded."""
    with tarfile.open(RECORDED / f"{request.param}.tar.xz") as archive:
        archive.extractall()
    certificate = read_certificate(CA)
    redate_ca(1000)
    return certificate


def load(directory):
    return load_fragments(paths=[Path(directory)]).options


def read_identities():
    """Return the node name, gossip key and tokens of each agent, and all keys, certificates and token files."""
    agents = {path.parent.name: load(path.parent) for path in Path().glob("*/secrets.hcl")}
    files = {path: path.read_bytes() for path in Path().rglob("*") if path.suffix in (".pem", ".p12", ".token")}
    return files | {name: (each.node_name, each.encrypt, each.acl.tokens) for name, each in agents.items()}


def test_previous_release_is_recorded():
    assert PREVIOUS_COMMIT in COMMITS


@pytest.mark.parametrize("has_run_before", [False, True])
def test_server_is_added_with_the_same_ca_and_secrets(recorded_ca, has_run_before):
    before, record = read_identities(), json.loads(Path("cluster.json").read_text())
    if has_run_before:
        succeed("init", *SERVERS)
    succeed("init", "-overwrite", *SERVERS, NEW_SERVER)
    if Path("10.78.0.1").exists():
        succeed("init", "-overwrite", "-dc=dc2", "10.78.0.1")
        assert NEW_SERVER in load("10.78.0.1").retry_join_wan
    assert before.items() <= read_identities().items()
    assert json.loads(Path("cluster.json").read_text()) == record
    read_certificate(f"{NEW_SERVER}/tls/agent.pem").verify_directly_issued_by(recorded_ca)
    assert load(NEW_SERVER).encrypt == record["gossip_key"]
    for directory in (*SERVERS, NEW_SERVER, "client", "10.77.0.9"):
        options = load(directory)
        assert list(options.retry_join) == [*SERVERS, NEW_SERVER]
        assert (options.dns_config.enable_truncate, options.acl.enable_token_persistence) == (True, True)
    assert f'"{NEW_SERVER}:8501"' in Path("prometheus/prometheus.yml").read_text()
    files = read_working_directory()
    succeed("init", "-overwrite", *SERVERS, NEW_SERVER)
    assert read_working_directory() == files


@pytest.mark.usefixtures("recorded_ca")
def test_edit_is_shown_and_never_lost():
    path, edit = Path(SERVERS[0], "server.hcl"), 'node_meta { rack = "a" }'
    edited = f"{path.read_text()}{edit}\n"
    path.write_text(edited)
    if not Path("checksums.json").exists():
        assert f"+ {edit}" in succeed("init", "-overwrite", *SERVERS).err
        assert Path("replaced_1", path).read_text() == edited
        path.write_text(f"{path.read_text()}{edit}\n")
    assert f"+ {edit}" in fail_without_changes("init", "-overwrite", *SERVERS)


@pytest.mark.usefixtures("recorded_ca")
def test_edited_secret_stops_the_run():
    Path("operator/management.token").write_text("newer\n")
    assert "operator/management.token" in fail_without_changes("init", "-overwrite", *SERVERS)


@pytest.mark.usefixtures("recorded_ca")
def test_server_is_added_to_a_cluster_with_the_operators_own_certificates(root):
    def issue(directory):
        for source, name in zip((root.file, *root.issue(directory, SERVER_NAME)), ("ca", "agent", "agent-key"), strict=True):
            shutil.copy(source, f"{directory}/tls/{name}.pem")

    for directory in Path().glob("*/tls"):
        issue(directory.parent.name)
    command = ("init", "-overwrite", *SERVERS, NEW_SERVER)
    for _ in range(2):
        notes = succeed(*command).err
        assert (notes.count("MISSING"), f"{NEW_SERVER}/tls/agent.pem is MISSING" in notes) == (1, True)
        assert {path.name: path.read_text() for path in Path(NEW_SERVER, "tls").iterdir()} == {
            "ca.pem": Path(root.file).read_text()
        }
    issue(NEW_SERVER)
    assert "MISSING" not in succeed(*command).err


@pytest.mark.usefixtures("recorded_ca")
def test_renewal_recovers_from_an_expired_ca():
    redate_ca(-1)
    for path in list(Path().glob("consul-agent-ca*.pem")):
        path.rename(f"{path}.1800000000")
    succeed("tls", "ca", "create")
    *first, last = Path().glob("*/tls/ca.pem")
    for path in first:
        shutil.copy(CA, path)
    assert f"{last.with_name('agent.pem')} is from" in fail_without_changes(*RENEW)
    shutil.copy(CA, last)
    succeed(*RENEW)
    for path in Path().glob("*/tls/agent.pem"):
        read_certificate(path).verify_directly_issued_by(read_certificate(CA))
