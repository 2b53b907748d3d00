"""Demonstration of a protected cluster: three servers and a client with mTLS, gossip encryption and ACLs.

It uses the files of `discovery init`. All processes end with the demonstration.
"""

import json
import subprocess
import sys
import time
import urllib.error
import urllib.request
from contextlib import ExitStack
from pathlib import Path

from demo import CLIENT, HTTP_PORT, SERVERS, agent, resolve, run, say, until


def configure(directory: Path, host: str) -> str:
    """Let the configuration of a host use directories of the demonstration. Return the flag that reads it."""
    for file in (directory / host).glob("*.hcl"):
        file.write_text(
            file.read_text().replace("/etc/discovery", str(directory / host)).replace("/var/lib/discovery", str(directory))
        )
    return f"-config-dir={directory / host}"


def put(address: str, path: str, body: object, token: str) -> int:
    """Send a request with a token, and return the status."""
    request = urllib.request.Request(f"http://{address}:{HTTP_PORT}{path}", json.dumps(body).encode(), method="PUT")
    request.add_header("X-Consul-Token", token)
    try:
        with urllib.request.urlopen(request, timeout=10) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        return error.code


def demo(directory: Path, stack: ExitStack) -> None:
    started = time.monotonic()
    init = [sys.executable, "-m", "discovery", "init"]
    subprocess.run([*init, f"-client=client1={CLIENT}", *SERVERS], cwd=directory, stdout=subprocess.DEVNULL, check=True)
    say(f"`discovery init` created certificates, a gossip key, tokens and configuration files (in {directory})")
    for number, address in enumerate(SERVERS, 1):
        stack.enter_context(agent(directory, f"server{number}", address, configure(directory, address)))
    stack.enter_context(agent(directory, "client1", CLIENT, configure(directory, CLIENT)))
    token = (directory / "operator/management.token").read_text().strip()
    until("the client agent", lambda: put(CLIENT, "/v1/kv/greeting", "hello", token) == 200)
    subprocess.run([*init, "-create-tokens"], cwd=directory, stdout=subprocess.DEVNULL, check=True)
    until("a rejection", lambda: put(CLIENT, "/v1/kv/greeting", "", "") == 403)
    say("the client agent writes a key with a token, and rejects that without one")
    service = {"Name": "web", "Port": 8080, "Address": CLIENT}
    until("the registration", lambda: put(CLIENT, "/v1/agent/service/register", service, token) == 200)
    answer = until("web.service.consul", lambda: resolve(CLIENT, "web.service.consul", "A"))
    say(f"it registered a service, and resolves: web.service.consul A {', '.join(answer)}")
    say(f"the cluster was ready after {time.monotonic() - started:.1f} s; stopping all agents")


if __name__ == "__main__":
    run(demo)
