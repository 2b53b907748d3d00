"""A primary and a secondary datacenter, and checks of the replication between them."""

import base64
import contextlib
import itertools
import shutil
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.framework.agents import HTTP_PORT, SHORT_TIMEOUTS, Agent
from tests.framework.command_line import Result, run
from tests.framework.operations.acls import MANAGEMENT, call, send, succeeds
from tests.framework.waiting import until

SLOW_WAN = '-hcl=gossip_wan { probe_interval = "10m" }'
"""Gossip does not notice the outage, as if only the server port were blocked."""
FIRST_KEY, SECOND_KEY = (base64.b64encode(bytes([number]) * 32).decode() for number in (1, 2))
_numbers = itertools.count()
REMOTE_TOKENS = '-hcl=acl { enable_token_replication = false token_ttl = "1s" }'
REPLACED = "dc1 is a different or empty cluster"
SLOTS = " ".join(f'{name} = "{MANAGEMENT}"' for name in ("master", "agent", "replication"))
ACL = f'-hcl=acl {{ enabled = true default_policy = "deny" enable_token_replication = true tokens {{ {SLOTS} }} }}'
WRITE = 'key_prefix "" { policy = "write" }'


def create_servers(directory: Path, *flags: str) -> tuple[Agent, Agent]:
    """Return the servers of the primary datacenter dc1, and of dc2."""
    flags += ("-server", "-bootstrap", SHORT_TIMEOUTS, '-hcl=primary_datacenter = "dc1" connect { enabled = true }')
    primary = Agent(directory, "s1", *flags)
    return primary, Agent(
        directory, "s2", *flags, "-datacenter=dc2", f"-retry-join-wan={primary.address}", "-retry-interval-wan=1s"
    )


def read_roots(agent: Agent) -> Any:
    return agent.http("GET", "/v1/connect/ca/roots")


def wait_for_same_root(primary: Agent, secondary: Agent) -> None:
    until(lambda: read_roots(primary)["ActiveRootID"] == read_roots(secondary)["ActiveRootID"], "the root of the primary")


def is_allowed(agent: Agent, source: str, destination: str) -> bool:
    return bool(send(agent, "GET", f"connect/intentions/check?source={source}&destination={destination}")["Allowed"])


class Service:
    """Service that keeps the certificate and the roots which it has received at its start."""

    def __init__(self, agent: Agent) -> None:
        name = f"service{next(_numbers)}"
        self.leaf = send(agent, "GET", f"agent/connect/ca/leaf/{name}")
        self._roots = "".join(root["RootCert"] for root in read_roots(agent)["Roots"])
        self._file = agent.data_dir.parent / f"{name}.pem"
        self._file.write_text(self.leaf["CertPEM"] + self.leaf["PrivateKeyPEM"])

    def wrap(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *, is_server: bool) -> ssl.SSLObject:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=self._roots)
        context.load_cert_chain(self._file)
        return context.wrap_bio(incoming, outgoing, server_side=is_server)


def connect_all(*services: Service) -> None:
    """Complete a handshake of mTLS between each two services."""
    for client, server in itertools.combinations(services, 2):
        there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
        ends = client.wrap(back, there, is_server=False), server.wrap(there, back, is_server=True)
        for end in ends * 3:
            with contextlib.suppress(ssl.SSLWantReadError):
                end.do_handshake()
        assert all(end.getpeercert() for end in ends)


@contextlib.contextmanager
def started(*agents: Agent) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for agent in agents:
            stack.callback(agent.start().kill)
        yield


def operate(agent: Agent, action: str, token: str = MANAGEMENT) -> Result:
    return run("operator", "replication", action, f"-http-addr={agent.address}:{HTTP_PORT}", f"-token={token}")


def save(agent: Agent) -> bytes:
    return agent.exchange("GET", f"/v1/snapshot?token={MANAGEMENT}")[2]


def restore(agent: Agent, snapshot: bytes) -> None:
    agent.exchange("PUT", f"/v1/snapshot?token={MANAGEMENT}", snapshot, timeout=60)


def rebuild(primary: Agent, secondary: Agent) -> None:
    primary.kill()
    node_id = (primary.data_dir / "node-id").read_text().strip()
    shutil.rmtree(primary.data_dir)
    primary.flags += (f"-node-id={node_id}", f"-retry-join-wan={secondary.address}")
    wait_for_access(primary.start(), MANAGEMENT, is_granted=True)


def wait_for_errors(secondary: Agent, text: str | None) -> None:
    """Wait until each replication has failed with `text`, or until none fails."""

    def has_errors() -> bool:
        status, report = call(secondary, "GET", "operator/replication")
        errors = [each["Error"] for each in report["Replications"]] if status == 200 else []
        return bool(errors) and all(text in error if text else not error for error in errors)

    until(has_errors, f"the error {text} of each replication", 90)


def write_denial(primary: Agent, secondary: Agent) -> None:
    send(primary, "POST", "connect/intentions", {"SourceName": "web", "DestinationName": "db", "Action": "deny"})
    until(lambda: call(secondary, "GET", "connect/intentions")[1][:1] and not is_allowed(secondary, "web", "db"), "the denial")


def check_copies_survive_until_the_restore(primary: Agent, secondary: Agent) -> None:
    """Check the ACLs, which every kind of primary datacenter offers."""
    create(primary, "policy", Name="keys", Rules=WRITE)
    secret = create(primary, "token", Policies=[{"Name": "keys"}])["SecretID"]
    wait_for_access(secondary, secret, is_granted=True)
    snapshot, names = save(primary), list_names(primary)
    until(lambda: list_names(secondary) == names, "the copies")
    rebuild(primary, secondary)
    until(lambda: REPLACED in send(secondary, "GET", "acl/replication").get("LastErrorMessage", ""), "the error", 90)
    assert list_names(secondary) == names
    assert succeeds(secondary, "PUT", "kv/a", secret)

    restore(primary, snapshot)
    wait_for_access(secondary, create(primary, "token", Policies=[{"Name": "keys"}])["SecretID"], is_granted=True)


@contextlib.contextmanager
def run_datacenters(primary: Agent, secondary: Agent) -> Iterator[tuple[Agent, Agent]]:
    with contextlib.ExitStack() as stack:
        for agent in (primary, secondary):
            stack.callback(agent.start().kill)
        for agent in (primary, secondary):
            wait_for_access(agent, MANAGEMENT, is_granted=True)
        yield primary, secondary


def wait_for_access(agent: Agent, secret: str, *, is_granted: bool) -> None:
    expected = 200 if is_granted else 403
    until(lambda: call(agent, "PUT", "kv/a", token=secret)[0] == expected, f"status {expected} from {agent.name}", 45)


def create(agent: Agent, kind: str, **fields: Any) -> Any:
    return send(agent, "PUT", f"acl/{kind}", fields)


def list_names(agent: Agent) -> set[tuple[str, str]]:
    return {(row["ID"], row["Name"]) for kind in ("policies", "roles") for row in send(agent, "GET", f"acl/{kind}")}


def check_reuse_of_names_and_secrets(primary: Agent, secondary: Agent) -> None:
    team, left, right = (create(primary, "policy", Name=name, Rules=WRITE) for name in ("team", "left", "right"))
    role = create(primary, "role", Name="team", Policies=[{"Name": "left"}])
    links = [{"Policies": [{"Name": "team"}]}, {"Roles": [{"Name": "team"}]}, *[{"Policies": [{"Name": "left"}]}] * 3]
    tokens = [create(primary, "token", **link) for link in links]
    for token in tokens:
        wait_for_access(secondary, token["SecretID"], is_granted=True)
    # A token works before its policies are copied.
    until(lambda: list_names(secondary) == list_names(primary), "the copies")
    local, other = (create(secondary, "token", Local=True, Policies=[{"Name": "left"}]) for _ in range(2))

    secondary.kill()
    for kind, row in (("policy", team), ("role", role)):
        send(primary, "DELETE", f"acl/{kind}/{row['ID']}")
        create(primary, kind, Name="team")
    for row, name in ((left, "between"), (right, "left"), (left, "right")):
        send(primary, "PUT", f"acl/policy/{row['ID']}", {"Name": name, "Rules": WRITE})
    for token in tokens[2:]:
        send(primary, "DELETE", f"acl/token/{token['AccessorID']}")
    create(primary, "token", SecretID=tokens[2]["SecretID"])
    create(primary, "token", SecretID=local["SecretID"])
    renewed = create(primary, "token", AccessorID=tokens[3]["AccessorID"], Policies=[{"ID": left["ID"]}])
    secondary.start()

    for token in (renewed, other):
        wait_for_access(secondary, token["SecretID"], is_granted=True)
    for token in (*tokens, local):
        wait_for_access(secondary, token["SecretID"], is_granted=False)
    until(lambda: list_names(secondary) == list_names(primary), "the names")
    until(lambda: "replacing a local token" in secondary.log(), "the log line")


def check_restore(primary: Agent, secondary: Agent) -> None:
    policy = create(primary, "policy", Name="restored", Rules=WRITE)
    kept, deleted = (create(primary, "token", Policies=[{"Name": "restored"}]) for _ in range(2))
    for token in (kept, deleted):
        wait_for_access(secondary, token["SecretID"], is_granted=True)
    snapshot = primary.exchange("GET", f"/v1/snapshot?token={MANAGEMENT}")[2]
    send(primary, "DELETE", f"acl/token/{deleted['AccessorID']}")
    send(primary, "DELETE", f"acl/policy/{policy['ID']}")
    later = create(primary, "token", Policies=[{"Name": "global-management"}])
    wait_for_access(secondary, later["SecretID"], is_granted=True)
    wait_for_access(secondary, kept["SecretID"], is_granted=False)

    primary.exchange("PUT", f"/v1/snapshot?token={MANAGEMENT}", snapshot, timeout=60)
    for token in (kept, deleted, later):
        wait_for_access(secondary, token["SecretID"], is_granted=token is not later)
