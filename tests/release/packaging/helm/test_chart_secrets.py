"""The Jobs of the Helm chart that create and renew its secrets, with a real API server and their own permissions."""

import base64
import datetime
import json
import os
import subprocess
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from tests.framework.agents import run_agent
from tests.framework.features.etcd.helpers import etcd_flag
from tests.framework.features.etcd.servers import Server
from tests.framework.features.kubernetes.api_server import ApiServer
from tests.framework.installed_programs import find, needs
from tests.release.docs.pages import needs_namespaces
from tests.release.packaging.builds import PACKAGING, PROGRAM

from .simulated_jobs import run_job, running_hooks

pytestmark = [pytest.mark.long, needs_namespaces, *map(needs, ("helm", "kube-apiserver", "openssl", "curl", "jq"))]

CHART = str(PACKAGING / "helm/discovery")
OWN_SECRETS = {"server": "d-server", "server-tls": "d-server/tls", "client": "client", "client-tls": "client/tls"}


class Release:
    """The release `d` in a new namespace. Secrets have their names without `d-`."""

    def __init__(self, api: ApiServer, directory: Path) -> None:
        self.api, self.directory, self.namespace = api, directory, f"n{uuid.uuid4().hex}"
        self.path = f"/api/v1/namespaces/{self.namespace}"
        api.create_namespace(self.namespace)

    def helm(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [str(find("helm")), *arguments, f"--namespace={self.namespace}", f"--kubeconfig={self.directory}/kubeconfig"]
        variables = os.environ | {"HOME": str(self.directory)}
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)

    def install(self, *arguments: str) -> None:
        done = self.helm("upgrade", "--install", "d", CHART, *arguments)
        assert done.returncode == 0, done.stderr + (self.directory / "hook.log").read_text()

    def uninstall(self) -> None:
        assert self.helm("uninstall", "d").returncode == 0

    def read_refusal(self, *arguments: str) -> str:
        """Check that an installation fails without a change of the secrets, and return the output of its Job."""
        before = self.read_secrets()
        assert self.helm("upgrade", "--install", "d", CHART, *arguments).returncode != 0
        assert self.read_secrets() == before
        output = (self.directory / "hook.log").read_text()
        assert "helm upgrade --install" in output, "the failed release keeps its name, so helm install cannot be repeated"
        return output

    def read_secrets(self) -> dict[str, dict[str, bytes]]:
        items = self.api.call("GET", f"{self.path}/secrets?fieldSelector=type=Opaque")["items"]
        return {item["metadata"]["name"][2:]: {key: base64.b64decode(one) for key, one in item["data"].items()} for item in items}

    def save_secret(self, name: str, files: dict[str, bytes]) -> None:
        data = {key: base64.b64encode(content).decode() for key, content in files.items()}
        self.api.call("POST", f"{self.path}/secrets", {"metadata": {"name": f"d-{name}"}, "data": data})

    def save_own_secrets(self, directory: Path, *options: str) -> None:
        subprocess.run([PROGRAM, "init", *options, "d-server"], cwd=directory, capture_output=True, check=True)
        for name, source in OWN_SECRETS.items():
            self.save_secret(name, {path.name: path.read_bytes() for path in (directory / source).iterdir() if path.is_file()})

    def delete_secrets(self, *names: str) -> None:
        for name in names:
            self.api.call("DELETE", f"{self.path}/secrets/d-{name}")

    def create_claim(self, name: str) -> None:
        """Create a claim as the controller of the StatefulSet does."""
        labels = {f"app.kubernetes.io/{key}": value for key, value in (("name", "discovery"), ("instance", "d"))}
        metadata = {"name": name, "labels": labels | {"app.kubernetes.io/component": "server"}}
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        self.api.call("POST", f"{self.path}/persistentvolumeclaims", {"metadata": metadata, "spec": spec})

    def delete_claim(self, name: str) -> None:
        """Delete a claim, and remove its protection as Kubernetes does when its pod has ended."""
        path = f"{self.path}/persistentvolumeclaims/{name}"
        self.api.call("DELETE", path)
        claim = self.api.call("GET", path)
        claim["metadata"]["finalizers"] = []
        self.api.call("PUT", path, claim)

    def renew(self) -> str:
        cron_job: Any = self.api.call("GET", f"/apis/batch/v1/namespaces/{self.namespace}/cronjobs/d-renew")
        done = run_job(self.api, self.directory, self.namespace, cron_job["spec"]["jobTemplate"]["spec"])
        assert done.returncode == 0, done.stderr
        return done.stdout


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[ApiServer, Path]]:
    directory = tmp_path_factory.mktemp("secrets")
    api = ApiServer(directory)
    api.write_kubeconfig(directory / "kubeconfig")
    (directory / "hook.log").touch()
    with run_agent(directory, "etcd", "-dev", etcd_flag()) as etcd:
        assert etcd.process is not None
        server = Server(etcd.address, etcd.process)
        server.wait_until_ready()
        with api.running([server]), running_hooks(api, directory):
            yield api, directory


@pytest.fixture
def release(control_plane: tuple[ApiServer, Path]) -> Release:
    return Release(*control_plane)


def test_interrupted_setup_continues_with_the_same_secrets(release: Release) -> None:
    release.install("--set=secrets.datacenter=west")
    first = release.read_secrets()
    record = json.loads(first["authority"]["cluster.json"])
    token = record["tokens"]["management"]
    assert {name for name, files in first.items() if token in str(files)} == {"authority", "server", "operator"}
    assert token not in (release.directory / "hook.log").read_text()
    assert set(first["prometheus"]) == {"discovery.token", "ca.pem", "agent.pem", "agent-key.pem"}
    assert release.api.call("GET", f"{release.path}/serviceaccounts?fieldSelector=metadata.name=d-setup")["items"] == []
    release.delete_secrets("client", "client-tls")
    assert "Set secrets.datacenter=west" in release.read_refusal("--reset-values")
    release.install("--set=secrets.datacenter=west")
    second = release.read_secrets()
    assert record["gossip_key"].encode() in second["client"]["secrets.hcl"]
    assert second["client-tls"]["ca.pem"] == first["server-tls"]["ca.pem"]
    assert {name for name in first if first[name] != second[name]} == {"client", "client-tls"}


def test_installation_gets_a_new_id_only_without_the_data_of_the_servers(release: Release) -> None:
    release.install()
    first = release.read_secrets()
    release.create_claim("data-d-server-0")
    release.create_claim("backups-d-server-0")
    release.uninstall()
    release.install()
    assert release.read_secrets() == first
    release.uninstall()
    release.delete_claim("data-d-server-0")
    release.install()
    assert [name for name, files in release.read_secrets().items() if files != first[name]] == ["installation"]


def test_installation_is_refused_while_old_servers_use_deleted_claims(release: Release) -> None:
    release.install()
    release.create_claim("data-d-server-0")
    release.uninstall()
    release.api.call("DELETE", f"{release.path}/persistentvolumeclaims/data-d-server-0")
    assert "are still being deleted" in release.read_refusal()
    release.delete_claim("data-d-server-0")
    release.install()


@pytest.mark.parametrize("claim", ["data-d-server-0", "backups-d-server-0"])
def test_volume_without_secrets_is_refused_until_they_are_restored(release: Release, tmp_path: Path, claim: str) -> None:
    release.create_claim(claim)
    assert f"The volumes of an earlier cluster exist ({claim})" in release.read_refusal()
    release.save_own_secrets(tmp_path)
    release.install()
    assert (release.read_secrets()["installation"]["id"] == b"kept") == claim.startswith("data")


def test_upgrade_of_the_earlier_chart_keeps_its_secrets(release: Release, tmp_path: Path) -> None:
    release.save_own_secrets(tmp_path)
    release.install("--no-hooks")
    before = release.read_secrets()
    release.install()
    assert release.read_secrets() == before | {"installation": {"id": b"upgraded"}}
    release.delete_secrets("client")
    assert "The secret d-client is missing" in release.read_refusal()
    assert "The secret d-client is missing" in release.read_refusal("--set=clients.enabled=false,sync.enabled=true")


def test_renewal_can_read_no_management_token_after_an_upgrade(release: Release, tmp_path: Path) -> None:
    release.save_own_secrets(tmp_path)
    for name, paths in (
        ("authority", [tmp_path / "cluster.json", *tmp_path.glob("consul-agent-ca*.pem")]),
        ("operator", [tmp_path / "operator/management.token", *tmp_path.glob("operator/tls/*.pem")]),
        ("ca", []),
    ):
        release.save_secret(name, {path.name: path.read_bytes() for path in paths} or {"consul-agent-ca.pem": b"former"})
    release.install("--no-hooks")
    before = release.read_secrets()
    release.install()
    after = release.read_secrets()
    role = release.api.call("GET", f"/apis/rbac.authorization.k8s.io/v1/namespaces/{release.namespace}/roles/d-renew")
    readable = [after[name[2:]] for rule in role["rules"] for name in rule["resourceNames"]]
    assert before["operator"]["management.token"].decode().strip() not in str(readable)
    assert [name for name in before if before[name] != after[name]] == ["ca"]
    assert after["operator-tls"]["agent.pem"] == before["operator"]["agent.pem"]
    assert release.renew() == ""


def test_three_servers_on_a_laptop_can_be_replaced_by_one(release: Release) -> None:
    release.install()
    assert "uninstall the release" in release.helm("upgrade", "d", CHART, "--set=servers.replicas=1").stderr
    release.uninstall()
    release.install("--set=servers.replicas=1")


def test_named_secrets_may_appear_later(release: Release) -> None:
    release.install("--set=servers.secret=own")
    assert list(release.read_secrets()) == ["installation"]


def test_certificates_are_renewed_only_when_due_and_by_their_own_ca(release: Release, tmp_path: Path) -> None:
    release.install()
    first = release.read_secrets()
    assert (release.renew(), release.read_secrets()) == ("", first)
    release.delete_secrets(*OWN_SECRETS)
    release.save_own_secrets(tmp_path, "-days=100")
    own = release.read_secrets()
    assert "renew their certificates yourself" in release.renew()
    assert release.read_secrets() == own
    release.delete_secrets("ca")
    release.save_secret("ca", {name: (tmp_path / name).read_bytes() for name in first["ca"]})
    release.renew()
    renewed = release.read_secrets()
    assert {name for name in own if own[name] != renewed[name]} == {"ca", "server-tls", "client-tls"}
    for name in ("server-tls", "client-tls"):
        old, new = (x509.load_pem_x509_certificate(secrets[name].pop("agent.pem")) for secrets in (own, renewed))
        new.verify_directly_issued_by(x509.load_pem_x509_certificate(own[name]["ca.pem"]))
        assert new.not_valid_after_utc - old.not_valid_after_utc > datetime.timedelta(days=260)
        assert (new.public_key(), renewed[name]) == (old.public_key(), own[name])
