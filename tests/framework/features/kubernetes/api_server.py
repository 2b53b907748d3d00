"""Kubernetes' API server as a process."""

import contextlib
import json
import secrets
import ssl
import urllib.request
from collections.abc import Iterator, Sequence
from http.client import HTTPResponse
from pathlib import Path
from typing import Any

import httpx

from tests.framework.agents import fresh_address
from tests.framework.features.etcd.programs import run, run_in_background
from tests.framework.features.etcd.servers import Server
from tests.framework.installed_programs import find
from tests.framework.waiting import until


class ApiServer:
    """API server at `address`. `prefix` has the first words of its command, to run it in another network namespace."""

    def __init__(self, directory: Path, address: str = "", prefix: Sequence[str] = ()) -> None:
        self._directory, self._address, self._token = directory, address or fresh_address(), secrets.token_hex()
        self._prefix = prefix

    def running(self, servers: list[Server]) -> contextlib.AbstractContextManager[None]:
        """Run the program with its objects in `servers`, and with frequent compactions."""
        endpoints = ",".join(f"http://{server.endpoint}" for server in servers)
        return self.running_with(f"--etcd-servers={endpoints}", "--etcd-compaction-interval=10s")

    @contextlib.contextmanager
    def running_with(self, *flags: str) -> Iterator[None]:
        """Start the program, wait until it is ready, and kill it afterwards."""
        command = [*self._prefix, str(find("kube-apiserver")), *self._prepare(), *flags]
        with run_in_background(self._directory / "apiserver.log", *command):
            until(lambda: self.open("GET", "/readyz").read() == b"ok", "the API server to be ready", 180)
            yield

    def write_kubeconfig(self, path: Path) -> None:
        cluster = {"server": f"https://{self._address}:6443", "certificate-authority": str(self._directory / "apiserver.crt")}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        path.touch(0o600)
        path.write_text(json.dumps(config))

    def _prepare(self) -> list[str]:
        """Write the credentials, and return the flags of the program."""
        (self._directory / "tokens.csv").write_text(f"{self._token},admin,1,system:masters\n")
        run("openssl", "genrsa", "-out", self._directory / "accounts.key")
        return [
            f"--bind-address={self._address}",
            f"--advertise-address={self._address}",
            "--endpoint-reconciler-type=none",
            "--authorization-mode=RBAC",
            "--cert-dir=.",
            "--token-auth-file=tokens.csv",
            "--service-account-issuer=https://issuer.test",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--service-cluster-ip-range=10.0.0.0/24",
        ]

    def connect(self) -> httpx.Client:
        """Return a client that reuses its connections."""
        return httpx.Client(
            base_url=f"https://{self._address}:6443",
            headers={"Authorization": f"Bearer {self._token}"},
            verify=ssl.create_default_context(cafile=self._directory / "apiserver.crt"),
            timeout=120,
            trust_env=False,
        )

    def open(self, method: str, path: str, body: object = None) -> HTTPResponse:
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        data = json.dumps(body).encode() if body else None
        request = urllib.request.Request(f"https://{self._address}:6443{path}", data, headers, method=method)
        context = ssl.create_default_context(cafile=self._directory / "apiserver.crt")
        return urllib.request.urlopen(request, timeout=60, context=context)

    def call(self, method: str, path: str, body: object = None) -> Any:
        with self.open(method, path, body) as response:
            return json.load(response)

    def create(self, path: str, name: str) -> Any:
        return self.call("POST", path, {"metadata": {"name": name}})

    def create_namespace(self, name: str) -> str:
        """Create a namespace, and return the path of its ConfigMaps."""
        self.create("/api/v1/namespaces", name)
        return f"/api/v1/namespaces/{name}/configmaps"

    def watch(self, path: str) -> HTTPResponse:
        return self.open("GET", f"{path}?watch=1&resourceVersion={self.call('GET', path)['metadata']['resourceVersion']}")
