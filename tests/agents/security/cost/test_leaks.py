"""A cleanup frees all that requests have left in memory, on running agents and after a replay of the log.

Each text of each operation gets a new long name, with a token and without one. HTTP requests go to the leader and to a client
agent, and RPC calls to both servers. The test then reads and deletes what was stored, and waits until the tombstones are reaped.
No long name may remain, except in a container that counts it towards a limit in bytes, or in a holder of `BOUNDED`.
"""

import urllib.parse
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import pytest

from discovery.features.mesh.entries.kinds import KINDS
from discovery.server.leader import leader_tasks
from discovery.server.subscriptions import topics
from tests.framework.agents import current_back_end

from .growth import Place, append_text
from .operations import OPERATIONS, Operation
from .retention import create_name, has_long_name, measure_holders
from .streams import back_end as back_end
from .target import MANAGEMENT, OWNER, Target

BOUNDED: Final = {
    "RaftLog._entries": "It keeps at most `RECENT_BYTES`.",
    "AuthorizerCache._in_use": "Its references are weak, and `_recent` counts the texts.",
    "Publisher._topics": "The task of a service that has subscribers refers to its last change.",
    "RequestParser._target": "It has the last request of an open connection.",
    "RequestParser._parser": "It has the last request of an open connection.",
    **dict.fromkeys(("Syncer._refused", "Syncer._registered"), "The next full sync removes the names."),
    **dict.fromkeys(
        ("Records._records", "_Entry.certificate", "_Entry.refresh_task"),
        "A record for `?cached` or an entry of `LeafCertificates` has many copies of the name that its key counts once.",
    ),
    **dict.fromkeys(
        (
            "SharedQueries._calls",
            "_Call.task",
            "_Stream.query",
            "_Charged._work",
            "interrupted_by._timeout",
            "Watch of config-entry",
            "Watch of config-reference",
        ),
        "It belongs to the blocking query that refreshes a record.",
    ),
}
"""Holders that may keep long names, with the reason. A limit on the number of entries is not enough."""

_PARTS: Final = 8
_REAP_SECONDS: Final = 5.0
_LISTS: Final = {
    "/v1/query": "/v1/query/{ID}",
    "/v1/acl/tokens": "/v1/acl/token/{AccessorID}",
    "/v1/acl/roles": "/v1/acl/role/{ID}",
    "/v1/acl/policies": "/v1/acl/policy/{ID}",
}
"""Path that deletes an object, by the path that lists such objects."""


@pytest.fixture
def target(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, back_end: object) -> Iterator[Target]:
    monkeypatch.setattr(leader_tasks, "TOMBSTONE_TTL", _REAP_SECONDS)
    monkeypatch.setattr(leader_tasks, "TOMBSTONE_GRANULARITY", _REAP_SECONDS)
    monkeypatch.setattr(topics, "_HISTORY_SECONDS", _REAP_SECONDS)
    created = Target(tmp_path, clients=1)
    try:
        created.start()
        yield created
    finally:
        created.stop()


def send_long_names(target: Target, operation: Operation, places: Iterable[Place]) -> None:
    follower = next(each for each in target.agents if each is not target.leader)
    agents = (target.leader, follower if operation.method else target.agents[-1])
    for place in (each for each in places if each.kind == "text"):
        for agent, token in ((agents[0], OWNER), (agents[1], OWNER), (agents[0], "")):
            # The second agent gets a name for the fields that accept only ASCII.
            name = create_name(is_ascii=agent is agents[1])
            send = target.encode(operation, append_text(operation.request, place, name), token, agent)[1]
            # Some caches store only a request that is repeated.
            for _ in range(2 if token and operation.name.startswith("GET") else 1):
                # A stream or a blocking query has no reply, and a rejected request may close the connection.
                with suppress(TimeoutError, ConnectionError):
                    send()


def read_everything(target: Target) -> None:
    """Send the short request of each route that reads, so that caches get the long names of the stored objects."""
    for operation in (each for each in OPERATIONS if each.name.startswith("GET")):
        for agent in (target.leader, target.agents[-1]):
            with suppress(TimeoutError, ConnectionError):
                target.encode(operation, operation.request, OWNER, agent)[1]()


def delete_everything(target: Target) -> None:
    """Delete all stored objects that may have a long name."""

    def find(path: str) -> list[Any]:
        return [each for each in target.manage("GET", path) or () if has_long_name(each)]

    for agent in target.agents:
        for kind in ("service", "check"):
            # The lists do not show all fields, such as the token. A service takes its checks and its sidecar with it.
            while names := list(agent.http("GET", f"/v1/agent/{kind}s?token={MANAGEMENT}")):
                agent.http("PUT", f"/v1/agent/{kind}/deregister/{quote(names[0])}?token={MANAGEMENT}")
    for listing, path in _LISTS.items():
        for each in find(listing):
            target.manage("DELETE", path.format_map(each))
    for kind in KINDS:
        for each in find(f"/v1/config/{kind}"):
            target.manage("DELETE", f"/v1/config/{kind}/{quote(each['Name'])}")
    for each in find("/v1/connect/intentions"):
        pair = f"source={quote(each['SourceName'])}&destination={quote(each['DestinationName'])}"
        target.manage("DELETE", f"/v1/connect/intentions/{each.get('ID') or f'exact?{pair}'}")
    for each in target.manage("GET", "/v1/session/list"):
        target.manage("PUT", f"/v1/session/destroy/{each['ID']}")
    for each in target.manage("GET", "/v1/catalog/nodes"):
        target.manage("PUT", "/v1/catalog/deregister", {"Node": each["Node"]})
    target.manage("DELETE", "/v1/kv/?recurse")
    target.manage("PUT", "/v1/kv/k/1", b"v")


def assert_cleanup_frees_memory(target: Target) -> None:
    def list_leaks() -> dict[str, int]:
        # The test's own requests fill this cache.
        vars(urllib.parse)["clear_cache"]()
        return {holder: size for holder, size in measure_holders().items() if holder not in BOUNDED}

    # Agents sync their own services within this time.
    current_back_end().sleep(2)
    read_everything(target)
    delete_everything(target)
    current_back_end().sleep(4 * _REAP_SECONDS)
    running = list_leaks()
    target.restart()
    replayed = list_leaks()
    assert not running | replayed, f"running: {running}, after the replay: {replayed}"


@pytest.mark.long
def test_locks_leave_no_long_keys(target: Target) -> None:
    for behavior in ("delete", "release"):
        body = {"Node": "n1", "Checks": [], "Behavior": behavior, "LockDelay": "60s"}
        session = target.manage("PUT", "/v1/session/create", body)["ID"]
        target.manage("PUT", "/v1/txn", [{"KV": {"Verb": "lock", "Key": create_name(), "Session": session}} for _ in range(20)])
    assert any(holder.startswith("KVStore.") for holder in measure_holders())
    assert_cleanup_frees_memory(target)


@pytest.mark.long
def test_acl_objects_leave_no_long_texts(target: Target) -> None:
    for number in range(5):
        texts = {"Name": f"long-{number}", "Description": create_name()}
        policy = target.manage(
            "PUT", "/v1/acl/policy", texts | {"Rules": f'key_prefix "" {{ policy = "write" }} # {create_name()}'}
        )
        role = target.manage("PUT", "/v1/acl/role", texts | {"Policies": [{"ID": policy["ID"]}]})
        token = target.manage("PUT", "/v1/acl/token", {"Description": create_name(), "Roles": [{"ID": role["ID"]}]})
        current_back_end().sleep(1)
        for agent in target.agents:
            agent.http("PUT", f"/v1/kv/a?token={token['SecretID']}", b"v")
            agent.http("GET", f"/v1/agent/services?token={token['SecretID']}")
    assert_cleanup_frees_memory(target)


def test_selected_requests_leave_no_long_names(target: Target) -> None:
    names = ("Catalog.Register", "KVS.List", "GET /v1/health/service/{service}", "POST /v1/agent/connect/authorize")
    for name in names:
        operation = next(each for each in OPERATIONS if each.name == name)
        send_long_names(target, operation, operation.places[:12])
    assert_cleanup_frees_memory(target)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("part", range(_PARTS))
def test_all_requests_leave_no_long_names(target: Target, part: int) -> None:
    for operation in OPERATIONS[part::_PARTS]:
        send_long_names(target, operation, operation.places)
    assert_cleanup_frees_memory(target)
