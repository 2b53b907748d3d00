"""Data that many legal requests have stored causes no work above a budget when it is read, changed or deleted.

Each case stores large data once, and then repeats a request that adds small objects to it, until the agent rejects that. The
budgets grow with the bytes and the objects that were sent, so a case fails if the agent multiplies two of them. The limit for
copies is lower than the real one, so that little data reaches it. `test_entries.py` checks the pauses in a log entry.
"""

import tracemalloc
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest

from discovery.http.response import long_json
from discovery.model.records import CheckServiceNode, HealthCheck, Node, NodeService
from discovery.server.execution import sizes as request_sizes
from discovery.state.catalog import reads
from discovery.validation import sizes
from tests.framework.agents import Cluster, running
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

from .counting import count_work
from .growth import encode_json
from .target import OWNER, Target

REQUESTS: Final = 8
OBJECTS: Final = 50
"""Number of objects that a request adds, if it can add several."""
MAX_CALLS: Final = 100_000
CALLS_PER_OBJECT: Final = 1500
COPIED_BYTES: Final = 1 << 20
"""Replacement for `MAX_COPIED_BYTES`."""
REPLY_FACTOR: Final = 20
"""Bytes of a reply for each byte that was sent, beyond `COPIED_BYTES`."""

TAGS: Final = [f"{number:1000}" for number in range(16)]
NODE: Final = {"Node": "n1", "Address": "10.0.0.1"}
WEB: Final = {"ID": "w", "Service": "web"}
LARGE_CHECK: Final = {"CheckID": "large", "Status": "passing", "Notes": "a" * 40_000}

Request = tuple[str, Any]
"""Path below `/v1/`, and body."""


def register(**fields: Any) -> Request:
    return "catalog/register", NODE | fields


def list_checks(ids: list[str], **fields: Any) -> list[dict[str, Any]]:
    return [{"CheckID": each, "Status": "passing", **fields} for each in ids]


def add_checks(ids: list[str]) -> list[Request]:
    return [register(Checks=list_checks(ids, ServiceID="w"))]


def add_checks_after_a_read(ids: list[str]) -> list[Request]:
    sets = [{"Check": {"Verb": "set", "Check": check}} for check in list_checks(ids, Node="n1", ServiceID="w")]
    return [("txn", [{"Service": {"Verb": "get", "Node": "n1", "Service": WEB}}, *sets])]


def add_checks_before_the_tags(ids: list[str]) -> list[Request]:
    return [
        register(Service=WEB | {"ID": ids[0], "Tags": tags}, Checks=list_checks(ids, ServiceID=ids[0])) for tags in ([], TAGS)
    ]


def add_instances(ids: list[str]) -> list[Request]:
    return [("catalog/register/bulk", [NODE | {"Service": WEB | {"ID": each}} for each in ids])]


def add_local_checks(ids: list[str]) -> list[Request]:
    return [("agent/service/register", {"Name": "web", "Checks": [{"CheckID": each, "TTL": "1h"} for each in ids]})]


def add_locks(ids: list[str]) -> list[Request]:
    return [("txn", [{"KV": {"Verb": "lock", "Key": each, "Session": "{session}"}} for each in ids])]


class Case(NamedTuple):
    first: Request
    repeated: Callable[[list[str]], list[Request]]
    """Function that returns the requests that add objects with these IDs."""


_TAGGED: Final = register(Service=WEB | {"Tags": TAGS})
_EXPOSING_PROXY: Final = {"DestinationServiceName": "web", "DestinationServiceID": "web", "Expose": {"Checks": True}}
CASES: Final = {
    "tags and checks": Case(_TAGGED, add_checks),
    "node check and instances": Case(register(Check=LARGE_CHECK), add_instances),
    "exposed checks at the agent": Case(
        ("agent/service/register", {"Name": "proxy", "Kind": "connect-proxy", "Port": 80, "Proxy": _EXPOSING_PROXY}),
        add_local_checks,
    ),
    "checks": Case(register(), add_checks),
    "tags and single checks": Case(_TAGGED, lambda ids: [request for each in ids for request in add_checks([each])]),
    "tags and checks in transactions": Case(_TAGGED, add_checks_after_a_read),
    "checks and later tags": Case(register(), add_checks_before_the_tags),
    "instances and node checks": Case(
        add_instances([f"w{number}" for number in range(OBJECTS)])[0], lambda ids: [register(Checks=list_checks(ids))]
    ),
    "locks": Case(register(), add_locks),
    "sessions": Case(register(), lambda ids: [("session/create", {"Node": "n1", "NodeChecks": ["c"]})] * len(ids)),
}
CHANGES: Final[list[Request]] = [
    register(Service=WEB | {"Service": "api", "Tags": ["other"]}),
    register(Address="10.0.0.2", Check={"CheckID": "node"}),
    ("agent/service/register", {"Name": "web", "Tags": ["other"]}),
    ("agent/service/deregister/web", None),
    ("catalog/deregister", {"Node": "n1", "ServiceID": "w"}),
    ("catalog/deregister", {"Node": "n1"}),
]


@pytest.fixture(autouse=True)
def low_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (sizes, request_sizes, reads):
        monkeypatch.setattr(module, "MAX_COPIED_BYTES", COPIED_BYTES)


@pytest.fixture
def target(tmp_path: Path) -> Iterator[Target]:
    with run_virtual_agents(0):
        created = Target(tmp_path)
        try:
            created.start()
            yield created
        finally:
            created.stop()


@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.long] * (n > 1)) for n, name in enumerate(CASES)])
def test_repeated_requests_stay_within_the_budget(target: Target, name: str) -> None:
    def send(path: str, body: Any) -> tuple[int, bytes]:
        data = encode_json(body or b"").replace(b"{session}", target.ids["session"].encode())
        status, _, reply = target.leader.status_of("PUT", f"/v1/{path}?token={OWNER}", data)
        return status, reply

    case = CASES[name]
    ids = [[f"o{request}-{number}" for number in range(OBJECTS)] for request in range(REQUESTS)]
    sent_bytes = 0
    for number, request in enumerate([case.first, *(request for each in ids for request in case.repeated(each))]):
        status, reply = send(*request)
        if status == 413 and number > 1:
            break
        assert status == 200, reply
        sent_bytes += len(encode_json(request[1]))

    max_calls = MAX_CALLS + CALLS_PER_OBJECT * REQUESTS * OBJECTS
    problems = []
    actions = target.list_reads()
    actions.extend((request[0], partial(send, *request)) for request in CHANGES)
    for label, action in actions:
        cost = target.measure(action, max_calls)
        assert not cost.work.interrupted_at, label
        if cost.reply_bytes > COPIED_BYTES + REPLY_FACTOR * sent_bytes:
            problems.append(f"{label}: {cost.reply_bytes} bytes in the reply, after {sent_bytes} were sent")
        # Only a read of the service itself may fail.
        if cost.status != 200 and "repeat" in cost.error and not label.endswith(("/web", "/execute")):
            problems.append(f"{label}: {cost.error}")
    assert problems == []
    assert target.manage("GET", "/v1/health/node/n1") == []


def test_checks_at_an_agent_are_not_multiplied_by_each_other(target: Target) -> None:
    def count_calls(path: str, body: Any = None) -> int:
        with count_work() as work:
            target.manage("PUT", f"/v1/{path}", body)
        return work.calls

    def count_registration_and_removal(count: int) -> int:
        checks = [{"CheckID": str(number), "HTTP": "http://127.0.0.1:1/", "Interval": "1h"} for number in range(count)]
        return count_calls("agent/service/register", {"Name": "web", "Checks": checks}) + count_calls(
            "agent/service/deregister/web"
        )

    count_calls(*CASES["exposed checks at the agent"].first)
    assert count_registration_and_removal(100) < 5 * count_registration_and_removal(25)


def test_service_at_the_limit_of_tags_still_reports_and_grows(target: Target) -> None:
    def send(request: Request) -> int:
        return target.leader.status_of("PUT", f"/v1/{request[0]}?token={OWNER}", request[1])[0]

    ids = [f"c{number}" for number in range(80)]
    assert [send(request) for request in (_TAGGED, *add_checks(ids), *add_checks(["a", "b", "d"]))] == [200, 200, 413]
    assert send(register(Service=WEB | {"Tags": TAGS}, Checks=list_checks(ids, ServiceID="w", Status="critical"))) == 200
    assert (
        send(register(Service=WEB | {"ID": "new", "Tags": TAGS}, Checks=list_checks(list("efghijklmnopqrst"), ServiceID="new")))
        == 200
    )
    assert (
        send(register(Service={"Service": "db", "Tags": TAGS}, Checks=list_checks([f"d{each}" for each in ids], ServiceID="db")))
        == 200
    )
    assert send(*add_checks(["_service_maintenance:w"])) == 200
    deletions = [{"Check": {"Verb": "delete", "Check": check}} for check in list_checks(ids[:4], Node="n1", ServiceID="w")]
    assert [send(request) for request in (("txn", deletions), *add_checks(["a", "b", "d"]))] == [200, 200]


def test_watched_service_fails_alone_while_it_repeats_too_much(tmp_path: Path) -> None:
    with run_virtual_agents(0), running(Cluster(tmp_path, 1, clients=1)) as cluster:
        agent = cluster.clients[0]

        def put(path: str, body: Any) -> None:
            agent.http("PUT", f"/v1/{path}", body)

        def has_status(status: int) -> bool:
            return all(
                agent.status_of("GET", f"/v1/health/service/web?{query}")[0] == status
                for query in ("index=1", "stale&index=1", "")
            )

        put(*add_instances([f"w{number}" for number in range(100)])[0])
        put(*register(Service={"Service": "db"}))
        assert has_status(200)
        put(*register(Check=LARGE_CHECK))
        until(partial(has_status, 400), "the rejection")
        assert len(agent.http("GET", "/v1/health/service/db")) == 1
        put("catalog/deregister", {"Node": "n1", "CheckID": "large"})
        until(partial(has_status, 200), "the instances")


@pytest.mark.parametrize("shape", ["instance", "map"])
async def test_stored_copies_are_sent_without_being_held(monkeypatch: pytest.MonkeyPatch, shape: str) -> None:
    """Earlier releases have accepted any number of copies, and an agent has them even if the servers reject them."""
    monkeypatch.setattr(long_json, "_MAX_HELD_BYTES", COPIED_BYTES)
    checks = [HealthCheck(check_id=str(number), service_tags=TAGS) for number in range(1000)]
    value = [CheckServiceNode(Node(), NodeService(), checks)] if shape == "instance" else {each.check_id: each for each in checks}
    tracemalloc.start()
    try:
        size = sum(map(len, await long_json.encode_json(value)))
        assert tracemalloc.get_traced_memory()[1] < size / 3
    finally:
        tracemalloc.stop()
