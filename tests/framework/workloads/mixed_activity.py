"""Protected cluster and mixed activity, for the memory test and the soak.

The activity uses new names all the time, and removes what it creates. So the data has a constant size, and whatever an agent
remembers for each name appears as growth.
"""

import base64
import contextlib
import http.client
import json
import signal
import socket
import ssl
import sys
import uuid
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import grpc
import msgspec

from tests.framework.agents import DNS_PORT, HTTP_PORT, SERVER_PORT, Agent, Cluster
from tests.framework.certificates import Ca
from tests.framework.features.etcd.helpers import Client
from tests.framework.instrumented.garbage_agent import HeapReport
from tests.framework.waiting import TIMEOUT_SECONDS, until

HTTPS_PORT: Final = 8501
FAILURES: Final = (OSError, http.client.HTTPException, grpc.RpcError)
"""Exceptions of a step that an agent did not serve, for example during an election."""
_KEYS: Final = 20
_INSTANCES: Final = 6
"""Instances on each agent."""
_WATCHERS: Final = 8
"""Blocking queries on each agent that wait for longer than a step."""
_RULES: Final = 'key_prefix "" { policy = "write" } service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'


class MeasuredCluster(Cluster):
    """Cluster whose agents can report their heap. A subclass sets the credentials that `Activity` needs."""

    token: str
    tls: ssl.SSLContext
    etcd_credentials: grpc.ChannelCredentials

    def instrument(self, agent: Agent, *, keeps_garbage: bool = False) -> None:
        """Let an agent answer `collect_garbage` from its next start on."""
        agent.program = [sys.executable, "-m", "tests.framework.instrumented.garbage_agent"]
        agent.prefix = ["env", f"HEAP_REPORT={agent.data_dir}.heap", f"KEEP_GARBAGE={'1' * keeps_garbage}"]
        # The failing Docker check must not reach this machine's engine.
        agent.prefix += [f"DOCKER_HOST=unix://{agent.data_dir}.docker"]

    def collect_garbage(self, agent: Agent) -> HeapReport:
        """Run a full collection in an agent."""
        path = Path(f"{agent.data_dir}.heap")
        path.unlink(missing_ok=True)
        agent.signal(signal.SIGURG)
        return msgspec.json.decode(until(path.read_bytes, f"the heap report of {agent.name}"), type=HeapReport)


class ProtectedCluster(MeasuredCluster):
    """Cluster with mTLS, gossip encryption, ACLs and etcd's API, whose agents report their heap."""

    def __init__(self, directory: Path, size: int, *, clients: int, settings: str = "", keeps_garbage: bool = False) -> None:
        super().__init__(directory, size, clients=clients, flags=["-log-level=info", f"-hcl={settings}"])
        self.token = str(uuid.uuid4())
        ca = Ca(directory)
        common = f"""
            encrypt = "{base64.b64encode(uuid.uuid4().bytes).decode()}"
            enable_script_checks = true
            ports {{ https = {HTTPS_PORT} }}
            acl {{
                enabled = true default_policy = "deny"
                tokens {{ initial_management = "{self.token}" agent = "{self.token}" dns = "{self.token}" }}
            }}"""
        for agent in self.agents:
            is_server = agent in self.servers
            name = "server.dc1.consul" if is_server else "client.dc1.consul"
            pair = 'cert_file = "{}" key_file = "{}"'.format(*ca.issue(agent.name, name, address=agent.address, days=365))
            verify = "verify_incoming = true verify_outgoing = true verify_server_hostname = true"
            tls = f'tls {{ defaults {{ ca_file = "{ca.file}" {pair} }} internal_rpc {{ {verify} }} }}'
            etcd = f'etcd {{ enabled = true {pair} trusted_ca_file = "{ca.file}" }}' if is_server else ""
            agent.flags = (*agent.flags, f"-hcl={common} {tls} {etcd}")
            self.instrument(agent, keeps_garbage=keeps_garbage)
        self.tls = ca.create_context()
        certificate, key = ca.issue("etcd-client", days=365)
        self.etcd_credentials = grpc.ssl_channel_credentials(*(Path(file).read_bytes() for file in (ca.file, key, certificate)))


class Activity:
    """Steps that use all interfaces of an agent. Each takes the agent, and raises one of `FAILURES` if a request fails.

    Objects of a failed step are removed by a later one.
    """

    def __init__(self, cluster: MeasuredCluster) -> None:
        self._cluster = cluster
        self._number = 0
        self._connections: dict[Agent, http.client.HTTPSConnection] = {}
        self._etcd = {server: Client(server.address, cluster.etcd_credentials) for server in cluster.servers}
        self._watchers: dict[Agent, deque[socket.socket]] = {agent: deque() for agent in cluster.agents}
        self._removals: dict[tuple[str, Agent], deque[tuple[str, str]]] = {}
        self._silent = socket.create_server(("127.0.0.1", 0), backlog=1024)
        """Target of checks that never responds."""
        self._silent.setblocking(False)
        self._refusing = socket.socket()
        self._refusing.bind(("127.0.0.1", 0))
        self.frequent_steps: Sequence[Callable[[Agent], None]] = (
            *(self.use_keys, self.use_token, self.use_session, self.register_service, self.read_catalog, self.query_dns),
            *(self.block_and_wake, self.abort_requests, self.use_etcd),
        )
        self.rare_steps: Sequence[Callable[[Agent], None]] = (
            self.fail_checks,
            self.reload,
            self.save_snapshot,
            self.compact_etcd,
        )

    def close(self) -> None:
        self.disconnect()
        for client in self._etcd.values():
            client.channel.close()
        self._silent.close()
        self._refusing.close()

    def disconnect(self) -> None:
        """Close all connections to the HTTPS ports."""
        while self._connections:
            self._connections.popitem()[1].close()
        for watchers in self._watchers.values():
            while watchers:
                watchers.pop().close()

    # --- Requests ----------------------------------------------------------------------------------------------------

    def call(self, agent: Agent, method: str, path: str, body: object = None, *, token: str = "", status: int = 200) -> Any:
        """Send a request over HTTPS, and return the decoded JSON or the raw body. `status` is expected besides 200."""
        if agent not in self._connections:
            self._connections[agent] = self._connect(agent)
        connection = self._connections[agent]
        data = body if isinstance(body, bytes | Iterator) or body is None else json.dumps(body).encode()
        try:
            connection.request(method, path, data, {"X-Consul-Token": token or self._cluster.token})
            response = connection.getresponse()
            content = response.read()
        except FAILURES:
            connection.close()
            raise
        if response.status not in (200, status):
            raise http.client.HTTPException(f"{method} {path} at {agent.name}: {response.status} {content[:200]!r}")
        return json.loads(content) if content and response.getheader("Content-Type") == "application/json" else content

    def _connect(self, agent: Agent) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(agent.address, HTTPS_PORT, context=self._cluster.tls, timeout=TIMEOUT_SECONDS)

    def _send_only(self, agent: Agent, target: str, rest: str = "\r\n", *, method: str = "GET") -> socket.socket:
        """Send a request on a new TLS connection, without reading the response."""
        plain = socket.create_connection((agent.address, HTTPS_PORT), TIMEOUT_SECONDS)
        connection = self._cluster.tls.wrap_socket(plain, server_hostname=agent.address)
        connection.sendall(f"{method} {target} HTTP/1.1\r\nHost: x\r\nX-Consul-Token: {self._cluster.token}\r\n{rest}".encode())
        return connection

    def _new_name(self, prefix: str) -> str:
        self._number += 1
        return f"{prefix}-{self._number:08d}"

    def _remove_later(self, agent: Agent, kind: str, method: str, path: str, *, keep: int) -> None:
        """Record the request that removes an object, and remove all but the newest `keep` objects of this kind."""
        removals = self._removals.setdefault((kind, agent), deque())
        removals.append((method, path))
        while len(removals) > keep:
            self.call(agent, *removals[0], status=404)
            removals.popleft()

    # --- Steps -------------------------------------------------------------------------------------------------------

    def use_keys(self, agent: Agent) -> None:
        for size in (20, 2000):
            self.call(agent, "PUT", f"/v1/kv/fixed/{self._number % _KEYS}-{size}", b"v" * size)
        path = f"/v1/kv/new/{self._new_name('key')}"
        self._remove_later(agent, "key", "DELETE", path, keep=3)
        self.call(agent, "PUT", path, iter([b"in ", b"chunks"]))
        for query in ("", "?stale", "?consistent"):
            self.call(agent, "GET", path + query, status=404)
        self.call(agent, "GET", "/v1/kv/new/?recurse")
        self.call(agent, "PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": "transaction", "Value": "dg=="}}])

    def use_token(self, agent: Agent) -> None:
        """Create a policy and a token, and use the token for what it may and may not do."""
        name = self._new_name("policy")
        # The cache of compiled rules holds 8,192 texts, which would take hours to fill.
        denied = f"secret-{self._number % 16}"
        rules = f'{_RULES} key "{denied}" {{ policy = "deny" }}'
        policy = self.call(agent, "PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
        self._remove_later(agent, "policy", "DELETE", f"/v1/acl/policy/{policy['ID']}", keep=2)
        token = self.call(agent, "PUT", "/v1/acl/token", {"Policies": [{"Name": name}]})
        self._remove_later(agent, "token", "DELETE", f"/v1/acl/token/{token['AccessorID']}", keep=1)
        # A follower may not have applied the token yet.
        for path in ("/v1/kv/transaction", f"/v1/kv/{denied}", "/v1/catalog/services", "/v1/kv/transaction?index=1"):
            self.call(agent, "GET", path, token=token["SecretID"], status=403)
        self.call(agent, "GET", "/v1/kv/transaction", token=str(uuid.uuid4()), status=403)

    def use_session(self, agent: Agent) -> None:
        body = {"TTL": "10s", "Behavior": "delete", "Checks": [], "NodeChecks": []}
        session = self.call(agent, "PUT", "/v1/session/create", body)["ID"]
        self.call(agent, "PUT", f"/v1/kv/locks/{self._new_name('lock')}?acquire={session}", b"")
        self.call(agent, "PUT", f"/v1/session/renew/{session}")
        # The others expire.
        if self._number % 4:
            self.call(agent, "PUT", f"/v1/session/destroy/{session}")

    def register_service(self, agent: Agent) -> None:
        name = self._new_name("instance")
        self._remove_later(agent, "instance", "PUT", f"/v1/agent/service/deregister/{name}", keep=_INSTANCES)
        body = {"ID": name, "Name": f"web-{self._number % 4}", "Port": 80, "Tags": [name], "Check": {"TTL": "10s"}}
        self.call(agent, "PUT", "/v1/agent/service/register", body)
        self.call(agent, "PUT", f"/v1/agent/check/pass/service:{name}")

    def read_catalog(self, agent: Agent) -> None:
        service = f"web-{self._number % 4}"
        for path in (
            f"/v1/health/service/{service}?passing",
            f"/v1/health/service/{service}?cached",
            f"/v1/catalog/service/{service}?filter=ServicePort==80",
            f"/v1/catalog/service/{self._new_name('missing')}",
            "/v1/agent/members",
        ):
            self.call(agent, "GET", path)

    def query_dns(self, agent: Agent) -> None:
        agent.dns(f"web-{self._number % 4}.service.consul", "SRV", tcp=True)
        agent.dns(f"{agent.name}.node.consul")
        agent.dns(f"{self._new_name('missing')}.service.consul")

    def block_and_wake(self, agent: Agent) -> None:
        """Let one blocking query end by a change and one by its timeout, and replace one that waits for long."""
        self.call(agent, "PUT", "/v1/kv/watched", self._new_name("value").encode())
        index = self.call(agent, "GET", "/v1/kv/watched")[0]["ModifyIndex"]
        with self._send_only(agent, f"/v1/kv/watched?index={index}") as waiting:
            self.call(agent, "GET", f"/v1/kv/watched?index={index}&wait=5ms")
            self.call(agent, "PUT", "/v1/kv/watched", b"changed")
            waiting.recv(4096)
        watchers = self._watchers[agent]
        target = ("/v1/kv/", "/v1/health/service/")[self._number % 2] + self._new_name("missing")
        watchers.append(self._send_only(agent, f"{target}?index={index + 10**6}"))
        if len(watchers) > _WATCHERS:
            watchers.popleft().close()

    def abort_requests(self, agent: Agent) -> None:
        """Close connections in the middle of a body, a stream, a header, a TLS handshake and a DNS query."""
        self._send_only(agent, "/v1/kv/aborted", "Content-Length: 100\r\n\r\nhalf", method="PUT").close()
        with self._send_only(agent, "/v1/agent/monitor") as stream:
            stream.recv(1)
        starts = {HTTP_PORT: b"GET /v1/kv/a HT", HTTPS_PORT: b"\x16\x03\x01", DNS_PORT: b"\x00\x20half"}
        for port, start in (starts | ({SERVER_PORT: b"\x03\x16\x03"} if agent in self._etcd else {})).items():
            with socket.create_connection((agent.address, port), TIMEOUT_SECONDS) as connection:
                connection.sendall(start)

    def use_etcd(self, agent: Agent) -> None:
        """Write and watch a key with a lease, which is then revoked or expires."""
        if (client := self._etcd.get(agent)) is None:
            return
        key = self._new_name("etcd").encode()
        lease = client.call("LeaseGrant", TTL=10).ID
        revision = client.call("Put", key=key, value=b"v" * 200, lease=lease).header.revision
        with contextlib.closing(client.open("Watch")) as watch, contextlib.closing(client.open("LeaseKeepAlive")) as renewals:
            watch.send(create_request={"key": key, "start_revision": revision})
            renewals.send(ID=lease)
            for stream in (watch, watch, renewals):
                stream.receive()
        client.call("Range", key=b"etcd", range_end=b"etce")
        if self._number % 4:
            client.call("LeaseRevoke", ID=lease)

    def compact_etcd(self, agent: Agent) -> None:
        if agent in self._etcd:
            with Client(agent.address, self._cluster.etcd_credentials) as client:
                client.call("Compact", revision=client.call("Put", key=b"compacted").header.revision)

    def fail_checks(self, agent: Agent) -> None:
        """Replace the failing checks of an agent, and run each once."""
        with contextlib.suppress(BlockingIOError):
            while True:
                self._silent.accept()[0].close()
        silent, refusing = (f"127.0.0.1:{listener.getsockname()[1]}" for listener in (self._silent, self._refusing))
        probes: list[dict[str, object]] = [{"Args": ["false"]}, {"Args": ["sleep", "5"]}, {"UDP": refusing}]
        probes += [{"HTTP": f"http://{agent.address}:{HTTP_PORT}/missing"}, {"HTTP": f"https://{agent.address}:{HTTPS_PORT}/"}]
        probes += [{"DockerContainerID": "missing", "Args": ["true"]}]
        for target in (silent, refusing):
            probes += [{"HTTP": f"http://{target}/"}, {"TCP": target, "TCPUseTLS": True}, {"GRPC": target}]
            probes += [{"H2PING": target, "H2PingUseTLS": False}]
        checks = [{**probe, "Interval": "20s", "Timeout": "50ms"} for probe in probes]
        checks += [{"TTL": "1s"}, {"AliasService": "missing"}, {"AliasNode": "missing", "AliasService": "missing"}]
        name = self._new_name("failing")
        self._remove_later(agent, "failing", "PUT", f"/v1/agent/service/deregister/{name}", keep=1)
        self.call(agent, "PUT", "/v1/agent/service/register", {"ID": name, "Name": "failing", "Checks": checks})
        for number in range(1, len(probes) + 1):
            self.call(agent, "PUT", f"/v1/agent/check/run/service:{name}:{number}")

    def reload(self, agent: Agent) -> None:
        self.call(agent, "PUT", "/v1/agent/reload")

    def save_snapshot(self, agent: Agent) -> None:
        self.call(agent, "GET", "/v1/snapshot")
