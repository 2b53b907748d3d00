"""An agent with ACLs, and the means to run `apply` against it."""

import base64
import json
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from discovery.api_client.client import Client
from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.command_line import Result, run_in_process

TOKEN = "6f1c0e52-8d0b-4f3a-9c57-2b7e1a4d9e30"
FLAGS = (
    "-server",
    "-bootstrap",
    f'-hcl=connect {{ enabled = true }} acl {{ enabled = true default_policy = "deny" tokens {{ master = "{TOKEN}" }} }}',
)
THROUGH_GATEWAYS = {"Kind": "mesh", "Peering": {"PeerThroughMeshGateways": True}}
"""Entry that Consul accepts and our servers reject."""


class Killed(BaseException):
    """End of the command without any cleanup, as by SIGKILL."""


class Rig:
    def __init__(self, agent: Agent) -> None:
        self.address = f"{agent.address}:{HTTP_PORT}"
        self.writes: list[tuple[str, object]] = []
        """Path and body of each request of the last command that may have changed something."""
        self.paths: list[str] = []
        """Path of each request of the last command."""

    def http(self, method: str, path: str, body: object = None):
        data = body if isinstance(body, bytes | None) else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{self.address}{path}", data, {"X-Consul-Token": TOKEN}, method=method)
        try:
            with urllib.request.urlopen(request, timeout=30) as response:
                return json.loads(response.read() or "null")
        except urllib.error.HTTPError as error:
            if (method, error.code) == ("GET", 404):
                return None
            raise AssertionError(f"{path}: {error.read()}") from None

    def get(self, path: str):
        return self.http("GET", path)

    def put(self, path: str, body: object = None):
        return self.http("PUT", path, body)

    def set_key(self, key: str, value: bytes, flags: int = 0) -> None:
        self.put("/v1/txn?restore", [{"KV": {"Verb": "set", "Key": key, "Flags": flags, "Value": encode(value)}}])

    def read_keys(self, prefix: str = "") -> dict[str, bytes]:
        return {pair["Key"]: base64.b64decode(pair["Value"] or "") for pair in self.get(f"/v1/kv/{prefix}?recurse") or ()}

    def create_token(self, policy: str, rules: str) -> str:
        self.put("/v1/acl/policy", {"Name": policy, "Rules": rules})
        return self.put("/v1/acl/token", {"Policies": [{"Name": policy}]})["SecretID"]

    def apply(self, *arguments: object, token: str = TOKEN, before_write: Callable[[], object] = lambda: None) -> Result:
        with self._observe(before_write):
            return run_in_process("apply", *map(str, arguments), address=self.address, variables={"CONSUL_HTTP_TOKEN": token})

    @contextmanager
    def _observe(self, before_write: Callable[[], object]) -> Iterator[None]:
        self.writes = []
        self.paths = []
        send = Client._request

        def observe(client, method, path, params, body, accept):
            self.paths.append(path)
            is_trial = isinstance(body, list) and body[0].get("KV", {}).get("Verb") in ("get", "check-index")
            if method != "GET" and not is_trial:
                before_write()
                self.writes.append((path, body))
            return send(client, method, path, params, body, accept)

        with patch.object(Client, "_request", observe):
            yield


def encode(value: bytes) -> str:
    return base64.b64encode(value).decode()


def write_directory(root: Path, owns: str, files: dict[str, object]) -> Path:
    """Write `apply.hcl` and files, whose content is bytes, text or a value for JSON."""
    for name, content in {"apply.hcl": f"owns {{ {owns} }}", **files}.items():
        text = content if isinstance(content, str | bytes) else json.dumps(content)
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(text if isinstance(text, bytes) else text.encode())
    return root
