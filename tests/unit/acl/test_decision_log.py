"""Recorded rejections, and report mode."""

import pytest

from discovery.acl.authorizer import Authorizer
from discovery.acl.decision_log import DecisionLog, Refusal, ReportingAuthorizer
from discovery.acl.identity import Identity, PermissionDenied
from discovery.acl.permissions import ACL, KEY, SERVICE, Access, Permission
from discovery.acl.rules import parse
from discovery.acl.suggest import suggest

READ, WRITE = Access.READ, Access.WRITE


def authorizer(rules: str = "") -> Authorizer:
    return Authorizer(parse(rules).rules, allow_by_default=False, key="")


def test_refusals_are_counted_and_sorted_by_time() -> None:
    times = iter((1.0, 2.0, 3.0))
    log = DecisionLog(lambda: next(times))
    token = Identity(authorizer(), "a", log=log)
    for name in ("x", "y", "x"):
        with pytest.raises(PermissionDenied):
            token.require(KEY, READ, name)
    assert log.refusals() == [
        Refusal("a", Permission(KEY, READ, "x"), count=2, time=3.0),
        Refusal("a", Permission(KEY, READ, "y"), count=1, time=2.0),
    ]
    assert log.counts[KEY, READ] == 3


def test_log_is_limited() -> None:
    log = DecisionLog(lambda: 0.0)
    for number in range(3000):
        log.add_refusal("a", Permission(KEY, READ, str(number)))
        log.add_need("a", Permission(KEY, READ, str(number)))
        log.add_need(str(number), Permission(KEY, READ, "x"))
    assert len(log.refusals()) == 1000
    assert log.refusals()[0].permission.name == "2999"
    assert log.needs("0") == []
    for number in range(5000):
        log.add_need("b", Permission(KEY, READ, str(number)))
    assert len(log.needs("b")) == 2000


def test_report_mode_allows_requests_and_records_what_they_need() -> None:
    log = DecisionLog(lambda: 0.0)
    reporting = ReportingAuthorizer(authorizer('service "web" { policy = "write" }'), "a", log)
    token = Identity(reporting, "a", log=log)
    token.require(SERVICE, WRITE, "web")
    token.require(KEY, READ, "x")
    assert reporting.allows_tree(WRITE, "t/")
    assert not reporting.actual.allows(KEY, READ, "x")
    assert [refusal.permission for refusal in log.refusals()] == [
        Permission(KEY, WRITE, "t/", is_prefix=True),
        Permission(KEY, READ, "x"),
    ]
    assert suggest(log.needs("a")).splitlines() == [
        'key "x" { policy = "read" }',
        'key_prefix "t/" { policy = "write" }',
        'service "web" { policy = "write" }',
    ]


def test_report_mode_does_not_open_the_acls() -> None:
    log = DecisionLog(lambda: 0.0)
    token = Identity(ReportingAuthorizer(authorizer(), "a", log), "a", log=log)
    with pytest.raises(PermissionDenied):
        token.require(ACL, READ)
    assert log.counts[ACL, READ] == 1
