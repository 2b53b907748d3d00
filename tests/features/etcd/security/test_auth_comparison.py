"""The same calls with users and roles, against an agent and against the real etcd."""

import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.features.etcd.state.operations import READ, WRITE
from tests.framework.features.etcd.helpers import Client, etcdctl_command, run_etcd_agent, run_real_etcd

from .users import add_user, attempt, enable_authentication, log_in

SCRIPT = """
auth status
auth disable
auth enable
user add root:r
user add root:r
user add ann:a
user add bot --no-password
user grant-role ann missing
role get root
role add app
role add app
role grant-permission app read b --prefix
role grant-permission app write a
role grant-permission app readwrite a
role grant-permission app read x --from-key
role grant-permission app read z y
role revoke-permission app c
user grant-role ann app
user grant-role ann app
user revoke-role bot app
--user=ann:a put a 1
auth enable
get a
--user=ann:wrong get a
--user=bot:x get a
--user=ann:a get a
--user=ann:a put b 1
--user=ann:a user get ann --detail
--user=ann:a user list
--user=root:r auth enable
--user=root:r auth status
--user=root:r role get root
--user=root:r user delete root
--user=root:r role delete root
--user=root:r user revoke-role root root
--user=root:r role delete app
--user=root:r user get ann
--user=root:r user delete bot
--user=root:r user list
--user=root:r auth disable
role list
auth status
"""
OWN_LEASE, OTHER_LEASE, READ_ONLY_LEASE = 1, 2, 3


@pytest.fixture
def addresses(tmp_path: Path) -> Iterator[tuple[str, str]]:
    with run_real_etcd(tmp_path, "--bcrypt-cost=4") as real, run_etcd_agent(tmp_path, "bcrypt_cost = 4") as agent:
        yield agent.address, real


def run_line(address: str, line: str) -> str:
    result = subprocess.run(etcdctl_command(address, *shlex.split(line)), capture_output=True, text=True)
    return result.stdout + re.sub(r"(?m)^\{.*\n", "", result.stderr)


@pytest.mark.long
def test_etcdctl_prints_the_same_as_with_etcd(addresses: tuple[str, str]) -> None:
    ours, theirs = ([(line, run_line(address, line)) for line in SCRIPT.strip().splitlines()] for address in addresses)
    assert ours == theirs


def list_key_calls() -> Iterator[tuple[str, dict[str, Any]]]:
    for key in (b"ann/1", b"read", b"write", b"other"):
        operations: list[tuple[str, str, dict[str, Any]]] = [
            ("Range", "request_range", {"key": key}),
            *(("Put", "request_put", {"key": key, "prev_kv": flag}) for flag in (False, True)),
            *(("DeleteRange", "request_delete_range", {"key": key, "prev_kv": flag}) for flag in (False, True)),
        ]
        for method, field, request in operations:
            yield method, request
            yield "Txn", {"success": [{"request_txn": {"failure": [{field: request}]}}]}
        yield "Txn", {"compare": [{"key": key}]}
        yield "Watch", {"create_request": {"key": key}}
    for end in (b"ann0", b"ann5", b"ann6", b"\0"):
        yield "Range", {"key": b"ann/", "range_end": end, "serializable": True}
        yield "DeleteRange", {"key": b"ann/x", "range_end": end}


def list_other_calls() -> Iterator[tuple[str, dict[str, Any]]]:
    for name in (b"other", b"ann/queue"):
        yield "Lock", {"name": name, "lease": OWN_LEASE}
        yield "Campaign", {"name": name, "lease": OWN_LEASE}
        yield "Leader", {"name": name}
        yield "Resign", {"leader": {"name": name, "key": name + b"/1", "lease": OWN_LEASE}}
        yield "Unlock", {"key": name + b"/1"}
    for lease in (OWN_LEASE, OTHER_LEASE, READ_ONLY_LEASE, 99):
        yield "Put", {"key": b"ann/leased", "lease": lease}
        yield "Txn", {"success": [{"request_put": {"key": b"ann/leased", "lease": lease}}]}
        yield "LeaseTimeToLive", {"ID": lease, "keys": True}
        yield from ((method, {"ID": lease}) for method in ("LeaseTimeToLive", "LeaseKeepAlive", "LeaseRevoke"))
    for method in ("LeaseGrant", "LeaseLeases", "MemberList", "Alarm", "Status", "AuthStatus", "Compact", "RoleGet"):
        yield method, {}
    yield "UserGet", {"name": "root"}
    yield "Alarm", {"action": 1, "alarm": 1}
    yield "UserChangePassword", {"name": "ann", "password": "new"}
    yield "Authenticate", {"name": "nobody"}


def collect_outcomes(address: str) -> dict[str, str]:
    with Client(address) as root:
        enable_authentication(root)
        add_user(root, "ann")
        for kind, key, end in ((READ, b"read", b""), (WRITE, b"write", b""), (READ, b"ann0", b"ann5")):
            root.call("RoleGrantPermission", name="ann", perm={"permType": kind, "key": key, "range_end": end})
        for lease, key in ((OWN_LEASE, b"ann/0"), (OTHER_LEASE, b"other"), (READ_ONLY_LEASE, b"read")):
            root.call("LeaseGrant", ID=lease, TTL=600)
            root.call("Put", key=key, lease=lease)
        outcomes = {method: attempt(root, method) for method in ("UserAdd", "RoleAdd", "RoleGrantPermission", "UserGet")}
        outcomes["long password"] = attempt(root, "UserAdd", name="long", password="x" * 73)
        callers = {"anonymous": {}, "invalid": {"token": "x.1"}, "ann": {"token": log_in(root, "ann")}}
    for caller, metadata in callers.items():
        with Client(address, **metadata) as client:
            for method, request in (*list_key_calls(), *list_other_calls()):
                outcomes[f"{caller}: {method} {request}"] = attempt(client, method, **request)
    return outcomes


def is_equivalent(ours: str, theirs: str) -> bool:
    """Compare two outcomes. etcd's Lock and Election services replace the status of an error by UNKNOWN."""
    return theirs in (ours, re.sub(r"^\w+: etcdserver", "UNKNOWN: etcdserver", ours))


def test_calls_are_allowed_and_refused_as_in_etcd(addresses: tuple[str, str]) -> None:
    ours, theirs = map(collect_outcomes, addresses)
    differences = [
        f"{call}: {ours[call]}, in etcd {theirs[call]}" for call in ours if not is_equivalent(ours[call], theirs[call])
    ]
    assert not differences, "\n".join(differences)
