"""No log entry works on much stored data without a pause.

Each case combines data that many legal requests have stored with one small command that changes or removes it.
"""

import sys
from collections.abc import Callable, Iterator
from typing import Any, Final

import pytest
from msgspec.structs import replace

from discovery.base.errors import RequestFailed
from discovery.model import commands as c
from discovery.model.acl import AclPolicy, AclRole, AuthMethod, BindingRule, TokenRow
from discovery.model.records import Coordinate, HealthCheck, Node, NodeService, PreparedQuery, QueryService, Session
from discovery.model.rpc import requests as r
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA
from tests.unit.state.store_helpers import uuid

from .counting import count_work

ROWS: Final = 600
MAX_STEP_CALLS: Final = 1500
"""Budget between two pauses. A step that changes all rows exceeds it, and so does one that reads them with three calls each."""

NODE: Final = r.RegisterRequest(id=uuid(1), node="n1", address="10.0.0.1")
WEB: Final = NodeService(id="web", service="web")
OWN_CHECK: Final = HealthCheck(node="n1", check_id="own", status="passing", service_id="web")
NODE_CHECK: Final = HealthCheck(node="n1", check_id="node", status="passing")
SESSION: Final = Session(id=uuid(2), node="n1", node_checks=["own", "node"])
RENAMED: Final = replace(NODE, node="n2")


def register(**fields: Any) -> c.Register:
    return c.Register(replace(NODE, **fields))


def create_session(**fields: Any) -> c.SessionChange:
    return c.SessionChange(r.SessionRequest(op="create", session=replace(SESSION, **fields)))


def transact(**operation: Any) -> c.Txn:
    return c.Txn(r.TxnRequest(ops=[r.TxnOp(**operation)]))


def create_query(number: int) -> c.PreparedQueryChange:
    query = PreparedQuery(id=uuid(number), session=SESSION.id, service=QueryService(service="web"))
    return c.PreparedQueryChange(r.PreparedQueryRequest(op="create", query=query))


def create_token(number: int) -> c.AclSet:
    token = TokenRow(accessor=uuid(number), secret=f"s{number}", policies=("p",), roles=("r",), auth_method="m")
    return c.AclSet(tokens=[token], binding_rules=[BindingRule(id=uuid(number), auth_method="m")])


STORED: Final[dict[str, Callable[[int], c.Command]]] = {
    "checks of an instance": lambda n: register(check=replace(OWN_CHECK, check_id=f"c{n}")),
    "checks of a node": lambda n: register(check=replace(NODE_CHECK, check_id=f"c{n}")),
    "instances": lambda n: register(service=replace(WEB, id=f"w{n}")),
    "sessions": lambda n: create_session(id=uuid(10 + n)),
    "locks": lambda n: c.KV("lock", f"k{n}", b"", session=SESSION.id),
    "queries": create_query,
    "coordinates": lambda n: c.CoordinateBatch([("n1", f"s{n}", Coordinate(vec=[0.0] * 8))]),
    "tokens": create_token,
}
COMMANDS: Final[dict[str, c.Command]] = {
    "deregister the instance": c.Deregister(r.DeregisterRequest(node="n1", service_id="web")),
    "deregister the node": c.Deregister(r.DeregisterRequest(node="n1")),
    "deregister a check": c.Deregister(r.DeregisterRequest(node="n1", check_id="node")),
    "rename the instance": register(service=replace(WEB, service="api")),
    "change the tags": register(service=replace(WEB, tags=["a"])),
    "add an instance": register(service=replace(WEB, id="new")),
    "move the node": register(address="10.0.0.2"),
    "respell the node": register(node="N1"),
    "rename the node": c.Register(RENAMED),
    "rename the node in bulk": c.RegisterMany([c.encode_registration(RENAMED)]),
    "rename the node and fail": c.Register(replace(RENAMED, check=replace(OWN_CHECK, node="n2"))),
    "fail a node check": register(check=replace(NODE_CHECK, status="critical")),
    "fail a check repeatedly": register(checks=[replace(OWN_CHECK, status="critical")] * 8),
    "destroy the session": c.SessionChange(r.SessionRequest(op="destroy", session=SESSION)),
    "delete the instance by transaction": transact(service=r.TxnServiceOp("delete", "n1", WEB)),
    "delete the node by transaction": transact(node=r.TxnNodeOp("delete", Node(node="n1"))),
    "rename the node by transaction": transact(node=r.TxnNodeOp("set", Node(id=NODE.id, node="n2"))),
    "delete a check by transaction": transact(check=r.TxnCheckOp("delete", NODE_CHECK)),
    "delete the policy and the role": c.AclDelete(policies=["p"], roles=["r"]),
    "delete the auth method": c.AclDelete(auth_methods=["m"]),
    "delete the tokens": c.AclDelete(tokens=list(map(uuid, range(ROWS)))),
}


def create_store(stored: str) -> StateStore:
    store = StateStore(SCHEMA)
    acl = c.AclSet(policies=[AclPolicy(id="p", name="p")], roles=[AclRole(id="r", name="r")], auth_methods=[AuthMethod(name="m")])
    commands = [register(service=WEB, checks=[OWN_CHECK, NODE_CHECK]), create_session(), acl, *map(STORED[stored], range(ROWS))]
    assert not any(isinstance(result, RequestFailed) or result is False for result in store.apply(commands))
    return store


def count_longest_step(steps: Iterator[None]) -> int:
    longest, is_running = 0, True
    while is_running:
        with count_work() as work:
            is_running = next(steps, False) is None
        longest = max(longest, work.calls)
    return longest


@pytest.fixture
def short_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the numbers of rows after which loops pause, so that few rows are enough for the test."""
    for name, module in list(sys.modules.items()):
        for constant in ("_STEP_MASK", "_UNDO_STEP_MASK"):
            if name.startswith("discovery.state.") and hasattr(module, constant):
                monkeypatch.setattr(module, constant, 7)


@pytest.mark.usefixtures("short_steps")
@pytest.mark.parametrize(
    "stored", [pytest.param(name, marks=[pytest.mark.long] * (number > 2)) for number, name in enumerate(STORED)]
)
def test_commands_pause_while_they_work_on_stored_rows(stored: str) -> None:
    store, calls = create_store(stored), {}
    snapshot = list(store.capture().chunks())
    for name, command in COMMANDS.items():
        store.restore(snapshot)
        calls[name] = count_longest_step(store.apply_in_steps([command], []))
    assert {name: count for name, count in calls.items() if count > MAX_STEP_CALLS} == {}


def test_comparison_of_a_registration_does_not_remove_a_renamed_node() -> None:
    store = create_store("checks of an instance")
    store.apply([c.Register(replace(RENAMED, id=""))])
    with count_work() as work:
        assert not store.is_registered(RENAMED)
    assert work.calls < MAX_STEP_CALLS
    assert len(store.catalog.checks.rows) == ROWS + 2


def test_checks_of_a_node_are_not_multiplied_by_its_instances() -> None:
    store = create_store("instances")
    with count_work() as work:
        store.apply([register(checks=[replace(NODE_CHECK, check_id=f"c{number}") for number in range(100)])])
    assert work.calls < 100 * ROWS
