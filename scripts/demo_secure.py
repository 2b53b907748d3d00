"""Demonstration of a protected cluster: three servers and a client with mutual TLS, gossip encryption and access control lists.

It uses the files of `discovery tls init` and the tokens of `discovery acl init`. All processes end with the demonstration.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from demo import CLIENT, HTTP_PORT, SERVERS, agent, call, resolve, say, until

_ACL = 'acl { enabled = true default_policy = "deny" }'


def discovery(folder: Path, *arguments: str) -> str:
    """Run a command against the first server, and return its output."""
    environment = {**os.environ, "CONSUL_HTTP_ADDR": f"{SERVERS[0]}:{HTTP_PORT}"}
    command = [sys.executable, "-m", "discovery", *arguments]
    result = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    if result.returncode:
        sys.exit(f"==> {' '.join(arguments)} failed: {result.stderr}")
    return result.stdout


def configure(folder: Path, host: str) -> str:
    """Let the configuration of a host use the files where they are. Return the flag that reads it."""
    for file in (folder / host).glob("*.hcl"):
        file.write_text(file.read_text().replace("/etc/discovery", str(folder / host)))
    return f"-config-dir={folder / host}"


def put(address: str, path: str, body: object, token: str) -> int:
    """Send a request with a token, and return the status."""
    request = urllib.request.Request(f"http://{address}:{HTTP_PORT}{path}", json.dumps(body).encode(), method="PUT")
    request.add_header("X-Consul-Token", token)
    try:
        with urllib.request.urlopen(request, timeout=10) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        return error.code


def demo(folder: Path, stack: ExitStack) -> None:
    started = time.monotonic()
    discovery(folder, "tls", "init", f"-client={CLIENT}", *SERVERS)
    say(f"created certificates, a gossip key and configuration files (in {folder})")
    for number, address in enumerate(SERVERS, 1):
        stack.enter_context(agent(folder, f"server{number}", address, configure(folder, address), f"-hcl={_ACL}"))
    stack.enter_context(agent(folder, "client1", CLIENT, configure(folder, CLIENT), f"-hcl={_ACL}"))
    until("a leader", lambda: call("GET", SERVERS[0], "/v1/status/leader"))
    tokens: dict[str, Any] = json.loads(discovery(folder, "acl", "init", "-format=json"))
    token = tokens["Management"]["SecretID"]
    for address in (*SERVERS, CLIENT):
        put(address, "/v1/agent/token/agent", {"Token": tokens["Agent"]["SecretID"]}, token)
        put(address, "/v1/agent/token/dns", {"Token": tokens["DNS"]["SecretID"]}, token)
    say("the servers elected a leader, and `discovery acl init` created the tokens")
    until("the client agent", lambda: put(CLIENT, "/v1/kv/greeting", "hello", token) == 200)
    say(f"the client agent writes a key with a token. Without a token, the status is {put(CLIENT, '/v1/kv/greeting', '', '')}")
    put(CLIENT, "/v1/agent/service/register", {"Name": "web", "Port": 8080, "Address": CLIENT}, token)
    answer = until("web.service.consul", lambda: resolve(CLIENT, "web.service.consul", "A"))
    say(f"it registered a service, and resolves: web.service.consul A {', '.join(answer)}")
    say(f"the cluster was ready after {time.monotonic() - started:.1f} s; stopping all agents")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="discovery-demo-") as directory, ExitStack() as running:
        demo(Path(directory), running)
