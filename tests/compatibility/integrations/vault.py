"""Real Vault processes for tests."""

import json
import shutil
import ssl
import subprocess
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import fresh_address
from tests.framework.waiting import until

needs_vault = pytest.mark.skipif(shutil.which("vault") is None, reason="vault is not in PATH")
OLD, CURRENT = "vault", "vault-current"
"""Names in PATH of a Vault before 1.11, whose mounts have one key each, and of a current one. `.ci/run` installs both."""


class Vault:
    """One Vault server. `storage` is its block of that name, by default a directory. `tls` has the files of its certificate."""

    def __init__(
        self, directory: Path, storage: dict[str, Any] | None = None, tls: tuple[str, str] | None = None, program: str = OLD
    ) -> None:
        self.program = program
        self.address = fresh_address()
        self.url = f"{'https' if tls else 'http'}://{self.address}:8200"
        self.token = self.key = ""
        self.process: subprocess.Popen[bytes] | None = None
        self._file = directory / f"vault-{self.address}.json"
        self.data = self._file.with_suffix("")
        self.log_file = self._file.with_suffix(".log")
        listener = {"tls_cert_file": tls[0], "tls_key_file": tls[1]} if tls else {"tls_disable": "true"}
        settings = {
            "storage": storage or {"file": {"path": str(self.data)}},
            "listener": {"tcp": {"address": f"{self.address}:8200", **listener}},
            "api_addr": self.url,
            "disable_mlock": True,
            # Each read must reach the storage.
            "disable_cache": True,
        }
        self._file.write_text(json.dumps(settings))
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.check_hostname, self._context.verify_mode = False, ssl.CERT_NONE

    def start(self) -> None:
        """Start the process, and wait until it responds. It is sealed."""
        with self.log_file.open("ab") as log:
            self.process = subprocess.Popen([self.program, "server", f"-config={self._file}"], stdout=log, stderr=log)
        until(lambda: self.call("GET", "sys/seal-status"), "Vault to respond")

    def initialize(self) -> None:
        """Create the key and the root token, unseal, and wait until this server is the active one."""
        created = self.call("PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
        self.key, self.token = created["keys"][0], created["root_token"]
        self.unseal()
        until(lambda: self.call("GET", "sys/health"), "Vault to be active")

    def unseal(self) -> None:
        self.call("PUT", "sys/unseal", {"key": self.key})

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Send a request with the root token, and return the decoded response. Raises `urllib.error.HTTPError`."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.url}/v1/{path}", data, {"X-Vault-Token": self.token}, method=method)
        with urllib.request.urlopen(request, timeout=30, context=self._context) as response:
            return json.loads(response.read() or "null")
