"""Agents of one program, and the sending of steps to them."""

import contextlib
import http.client
import json
import re
import select
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from dnslib import QTYPE, RCODE, RR
from msgspec.structs import replace

from discovery.features.mesh.entries.kinds import KINDS
from tests.framework.agents import HTTP_PORT, START_SECONDS, Agent
from tests.framework.installed_programs import read_consul_release
from tests.framework.waiting import until

from .comparison import NO_RESPONSE, Result, normalize
from .logins import sign
from .sequences import MANAGEMENT, Step

_SECRET: Final = "5f1c0000-0000-4000-8000-0000000000aa"
_UNKNOWN_ID: Final = "5f1c0000-0000-4000-8000-00000000dead"
_ANONYMOUS: Final = "00000000-0000-0000-0000-000000000002"
# Without cached tokens and delayed output of checks, a read shows each write that came before it.
_SETTINGS: Final = f"""-hcl=primary_datacenter = "dc1" disable_update_check = true disable_coordinates = true
enable_central_service_config = true check_update_interval = "0s" connect {{ enabled = true }} ports {{ grpc = -1 }}
acl {{ enabled = true default_policy = "deny" token_ttl = "0s" policy_ttl = "0s" role_ttl = "0s" enable_token_replication = true
tokens {{ master = "{_SECRET}" agent = "{_SECRET}" replication = "{_SECRET}" }} }}"""
_DNS_RULES: Final = """node_prefix "" { policy = "read" } node "n3" { policy = "deny" } query_prefix "" { policy = "read" }
service_prefix "" { policy = "read" } service "api" { policy = "deny" }"""
"""Rules of the anonymous token, which DNS uses."""
_WAKE_UP_SECONDS: Final = 10


def read_release() -> str:
    """Return the release of the Consul that the tests run, without its last number, such as `1.16`."""
    return ".".join(map(str, read_consul_release()[:2]))


class Installation:
    """A server and a client agent in `dc1` and a server in `dc2`, all with ACLs, of our program or of Consul."""

    def __init__(self, directory: Path, program: str | None) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        as_server = ("-server", "-bootstrap-expect=1", "-hcl=performance { raft_multiplier = 1 }", _SETTINGS)
        server = Agent(directory, "server", *as_server)
        client = Agent(directory, "client", f"-retry-join={server.address}", "-retry-interval=1s", _SETTINGS)
        remote = Agent(
            directory, "remote", *as_server, "-datacenter=dc2", f"-retry-join-wan={server.address}", "-retry-interval-wan=1s"
        )
        self.agents = {agent.name: agent for agent in (server, client, remote)}
        for agent in self.agents.values():
            agent.program = [program] if program else agent.program
        self._is_consul = program is not None
        self._connections = {name: self._connect(name) for name in self.agents}
        self._ids: dict[str, str] = {}
        self._names: dict[str, str] = {}
        self._sent: list[Step] = []
        self._forget_ids()

    def wait_until_ready(self) -> None:
        """Wait until each agent is in the catalog with its own data, and let DNS read."""
        for name, datacenter in (("server", "dc1"), ("client", "dc1"), ("remote", "dc2")):
            self.agents[name].ready()
            for asked in self.agents:
                until(partial(self._has_synced, name, datacenter, asked), f"{asked} to see the node {name}", START_SECONDS)
        self._call("PUT acl/policy", {"Name": "dns", "Rules": _DNS_RULES})
        self._call(f"PUT acl/token/{_ANONYMOUS}", {"Description": "Anonymous Token", "Policies": [{"Name": "dns"}]})
        until(lambda: self.agents["client"].dns("remote.node.dc2.consul").rr, "DNS to work in dc2", START_SECONDS)
        until(lambda: self._call("GET connect/ca/roots")["Roots"], "the CA", START_SECONDS)

    def _has_synced(self, name: str, datacenter: str, asked: str) -> bool:
        node = self._call(f"GET catalog/node/{name}?dc={datacenter}", agent=asked)
        checks = self._call(f"GET health/node/{name}?dc={datacenter}", agent=asked)
        return bool(node and node["Node"]["TaggedAddresses"] and checks)

    def list_internal_errors(self) -> list[str]:
        """Return the tracebacks in the logs. A status of 500 does not show them, because Consul returns it for many mistakes."""
        return [found for agent in self.agents.values() for found in re.findall(r"(?s)Traceback \(most.{0,3000}", agent.log())]

    def stop(self) -> None:
        for name, agent in self.agents.items():
            self._connections[name].close()
            agent.kill()

    # --- Steps ---

    def send(self, step: Step) -> Result:
        """Send a step, and return its result without what differs between two installations of one program."""
        self._sent.append(step)
        if step.variant:
            step = replace(step, request=step.variant[0], body=step.variant[1])
        if step.request.startswith("DNS "):
            return self._look_up(step)
        if step.agent == "remote" and step.request.startswith("GET acl/"):
            status = self._request(Step(step.request, step.endpoint))[0]
            until(lambda: self._request(step)[0] == status, f"dc2 to have a copy for {step.request}", START_SECONDS)
        if step.watch is not None:
            return self._send_beside_watch(step, step.watch)
        return self._exchange(step)[0]

    def _exchange(self, step: Step) -> tuple[Result, int]:
        """Return the result of an HTTP request and its index."""
        status, index, body = self._request(step)
        if step.saves and status == 200:
            self._save(step.saves, body.get("ID") or body["AccessorID"])
            if "SecretID" in body:
                self._save(f"{step.saves}-secret", body["SecretID"])
        return self._create_result(status, body), index

    def _create_result(self, status: int | str, body: Any) -> Result:
        return Result(status, normalize(body, self._names))

    def _save(self, name: str, value: str) -> None:
        self._ids[f"<{name}>"] = value
        self._names[value] = f"<{name}#{len(self._names)}>"

    def _forget_ids(self) -> None:
        self._ids = {MANAGEMENT: _SECRET}
        self._names = {agent.address: f"<{name}>" for name, agent in self.agents.items()}

    def _fill_in(self, text: str) -> str:
        return re.sub(r"<[a-z0-9-]+>", lambda name: self._ids.get(name[0], _UNKNOWN_ID), text)

    def _connect(self, agent: str) -> http.client.HTTPConnection:
        return http.client.HTTPConnection(self.agents[agent].address, HTTP_PORT, timeout=60)

    def _begin(self, connection: http.client.HTTPConnection, step: Step) -> None:
        method, path = self._fill_in(step.request).split()
        body = step.body
        if step.endpoint == "POST acl/login":
            # A step has the claims instead of the JWT, so that they can be read and reduced.
            body = {name: sign(value) if name.lower() == "bearertoken" else value for name, value in body.items()}
        body = body if isinstance(body, str | None) else self._fill_in(json.dumps(body))
        connection.request(method, f"/v1/{path}", body, {"X-Consul-Token": self._fill_in(step.token)} if step.token else {})

    def _request(self, step: Step) -> tuple[int, int, Any]:
        """Return the status, the index, and the decoded body or its text. Follow redirects with the same method."""
        connection = self._connections[step.agent]
        # An idle connection is readable only if the agent has closed it.
        if connection.sock and select.select([connection.sock], [], [], 0)[0]:
            connection.close()
        try:
            self._begin(connection, step)
            response = connection.getresponse()
            text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            if isinstance(error, http.client.RemoteDisconnected) and self._is_consul:
                if step.is_write:
                    # Consul may have crashed, or still hold a lock.
                    self.agents[step.agent].kill()
                    self.agents[step.agent].start().ready()
                    # Until the server has applied its log again, other reads show an earlier state.
                    current = Step("GET catalog/nodes?consistent", "", agent=step.agent)
                    until(lambda: self._request(current)[0] == 200, "Consul to apply its log", START_SECONDS)
                return NO_RESPONSE, 0, ""
            error.add_note(f"{step} at {self.agents[step.agent].log_file}")
            raise
        if response.status in (301, 307, 308):
            location = response.getheader("Location", "").removeprefix("/v1/")
            return self._request(replace(step, request=f"{step.request.split()[0]} {location}"))
        is_json = text and "application/json" in response.getheader("Content-Type", "")
        return response.status, int(response.getheader("X-Consul-Index", 0)), json.loads(text) if is_json else text

    def _send_beside_watch(self, write: Step, read: Step) -> Result:
        """Send a write while a blocking query waits. Report whether the query returns, if that has a meaning."""
        before, index = self._exchange(read)
        if not index:
            return self._exchange(write)[0]
        # The write can save another ID under a name that the read uses.
        read = Step(self._fill_in(read.request), read.endpoint, token=self._fill_in(read.token), agent=read.agent)
        query = f"{read.request}{'&' if '?' in read.request else '?'}index={index}&wait={3 * _WAKE_UP_SECONDS}s"
        with contextlib.closing(self._connect(read.agent)) as waiting:
            self._begin(waiting, Step(query, read.endpoint, token=read.token))
            # During this read, the query usually begins to wait. Otherwise it must return because of its index.
            is_stable = self._exchange(read)[0] == before
            result, _ = self._exchange(write)
            after, new_index = self._exchange(read)
            # A write to the ACLs can change the result for a token without changing the data.
            has_changed = is_stable and after != before and ("acl/" not in write.endpoint or read.token == _SECRET)
            if has_changed or write.watches_directory:
                # With the same result and index, there is nothing to wait for.
                seconds = _WAKE_UP_SECONDS if has_changed or new_index != index else 0
                return result._replace(has_woken=bool(select.select([waiting.sock], [], [], seconds)[0]))
        return result

    def _look_up(self, step: Step) -> Result:
        _, name, record_type = step.request.split()
        # Over UDP, a response has only three of the instances, which are drawn at random.
        response = self.agents[step.agent].dns(name, record_type, tcp=True)
        body = {"Answer": _describe_records(response.rr), "Additional": _describe_records(response.ar)}
        return self._create_result(RCODE[response.header.rcode], body)

    # --- Deleting everything ---

    def _call(self, request: str, body: Any = None, agent: str = "server") -> Any:
        status, _, reply = self._request(Step(request, "", body, agent=agent))
        if status not in (200, 404):
            raise ValueError(f"{request} {body} at {self.agents[agent].log_file} returned {status}: {reply}")
        return reply if status == 200 else None

    def clear(self) -> None:
        """Delete all that the steps have created since the last call."""
        writes = [step for step in self._sent if step.is_write]
        endpoints = " ".join(step.endpoint for step in writes)
        for agent in {step.agent for step in writes if "agent/" in step.endpoint}:
            self._clear_agent(agent)
        for agent in ("server", "remote") if any("dc2" in f"{step.request}{step.body}" for step in writes) else ("server",):
            self._clear_datacenter(agent)
        if "intentions" in endpoints:
            for intention in self._call("GET connect/intentions"):
                if intention.get("ID"):
                    self._call(f"DELETE connect/intentions/{intention['ID']}")
        if "config" in endpoints or "intentions" in endpoints:
            self._clear_entries([kind for kind in KINDS if kind in endpoints.replace("connect/int", "service-int")])
        if "acl/" in endpoints:
            self._clear_acls()
        self._sent.clear()
        self._forget_ids()

    def _clear_agent(self, agent: str) -> None:
        call = partial(self._call, agent=agent)
        call("PUT agent/maintenance?enable=false")
        for kind in ("service", "check"):
            while remaining := call(f"GET agent/{kind}s"):
                call(f"PUT agent/{kind}/deregister/{quote(min(remaining))}")
        # A narrow token may have been unable to remove its own registrations.
        for service_id in call(f"GET catalog/node/{agent}")["Services"].keys() - {"consul"}:
            call("PUT catalog/deregister", {"Node": agent, "ServiceID": service_id})
        for check_id in {check["CheckID"] for check in call(f"GET health/node/{agent}")} - {"serfHealth"}:
            call("PUT catalog/deregister", {"Node": agent, "CheckID": check_id})

    def _clear_datacenter(self, server: str) -> None:
        call = partial(self._call, agent=server)
        for query in call("GET query"):
            call(f"DELETE query/{query['ID']}")
        for session in call("GET session/list"):
            call(f"PUT session/destroy/{session['ID']}")
        for node in {node["Node"] for node in call("GET catalog/nodes")} - self.agents.keys():
            call("PUT catalog/deregister", {"Node": node})
        call("DELETE kv/?recurse")

    def _clear_entries(self, kinds: Sequence[str]) -> None:
        # Consul 1.8 refuses to list the kinds that it lacks.
        lists = [self._request(Step(f"GET config/{kind}", "")) for kind in kinds]
        remaining = [entry for status, _, entries in lists if status == 200 for entry in entries]
        # An entry cannot be deleted while another one needs it.
        while remaining:
            paths = [f"config/{entry['Kind']}/{quote(entry.get('Name') or entry['Kind'])}" for entry in remaining]
            statuses = [self._request(Step(f"DELETE {path}", ""))[0] for path in paths]
            if 200 not in statuses:
                self._untangle(remaining)
            remaining = [entry for entry, status in zip(remaining, statuses, strict=True) if status != 200]

    def _untangle(self, entries: Sequence[dict[str, Any]]) -> None:
        """Empty the resolvers, which can need each other's subsets."""
        resolvers = [entry for entry in entries if entry.get("Failover") or entry.get("Redirect")]
        assert resolvers, f"these entries cannot be deleted at {self.agents['server'].log_file}: {entries}"
        for resolver in resolvers:
            resolver |= {"Failover": None, "Redirect": None}
            self._call("PUT config", {name: resolver.get(name) for name in ("Kind", "Name", "Subsets")})

    def _clear_acls(self) -> None:
        for method in self._call("GET acl/auth-methods"):
            self._call(f"DELETE acl/auth-method/{method['Name']}")
        for token in self._call("GET acl/tokens"):
            if not token["Description"].endswith(" Token"):
                self._call(f"DELETE acl/token/{token['AccessorID']}")
        for kind, plural in (("role", "roles"), ("policy", "policies")):
            for item in self._call(f"GET acl/{plural}"):
                if not item["ID"].startswith("00000000-") and item["Name"] != "dns":
                    self._call(f"DELETE acl/{kind}/{item['ID']}")


def _describe_records(records: Sequence[RR]) -> list[dict[str, Any]]:
    # Both programs return the records in a random order.
    rows = sorted((QTYPE[record.rtype], str(record.rname).lower(), str(record.rdata).lower(), record.ttl) for record in records)
    # Each program reports its own release, and Consul 1.8 none.
    kept = [row for row in rows if "consul-version=" not in row[2]]
    return [{"Type": kind, "Name": name, "Data": data, "TTL": ttl} for kind, name, data, ttl in kept]


@contextlib.contextmanager
def run_installation(directory: Path, program: str | None = None) -> Iterator[Installation]:
    """Start the agents of Consul's program at this path, or ours. Kill them afterwards."""
    installation = Installation(directory, program)
    try:
        for agent in installation.agents.values():
            agent.start()
        installation.wait_until_ready()
        yield installation
    finally:
        installation.stop()
