"""The conditions of a record, and what each kind of read gets. Source: docs/contributing/architecture.md, "Path of a read"."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.reads.condition import ACTIONS, Action, Actions, Condition, Contact
from discovery.reads.record import Key, Record, Version

CELLS = """
CURRENT blocking ANSWER
CURRENT stale ANSWER
CURRENT dns ANSWER
CURRENT cached ANSWER
NO_LEADER blocking WAIT
NO_LEADER stale ANSWER
NO_LEADER dns ANSWER
NO_LEADER cached ANSWER
RETURNING blocking CHECK
RETURNING stale CHECK
RETURNING dns CHECK
RETURNING cached LAST_KNOWN
NEW_CLUSTER blocking CHECK
NEW_CLUSTER stale CHECK
NEW_CLUSTER dns CHECK
NEW_CLUSTER cached LAST_KNOWN
RESUMING blocking WAIT
RESUMING stale WAIT
RESUMING dns WAIT
RESUMING cached ANSWER
LATE blocking WAIT
LATE stale ANSWER
LATE dns ANSWER
LATE cached ANSWER
REFUSED blocking WAIT
REFUSED stale FORWARD
REFUSED dns FORWARD
REFUSED cached LAST_KNOWN
REJECTED blocking WAIT
REJECTED stale WAIT
REJECTED dns LAST_KNOWN
REJECTED cached LAST_KNOWN
SILENT blocking WAIT
SILENT stale WAIT
SILENT dns WAIT
SILENT cached LAST_KNOWN
NO_SERVER blocking WAIT
NO_SERVER stale WAIT
NO_SERVER dns LAST_KNOWN
NO_SERVER cached LAST_KNOWN
""".strip().splitlines()


@pytest.mark.parametrize("cell", CELLS)
def test_read_gets_the_action_of_its_cell(cell):
    condition, kind, action = cell.split()
    assert getattr(ACTIONS[Condition[condition]], kind) is Action[action]


def test_every_cell_has_a_row():
    assert {tuple(cell.split()[:2]) for cell in CELLS} == {(each.name, kind) for each in Condition for kind in Actions._fields}


@pytest.mark.parametrize(
    ("contact", "now", "servers", "expected"),
    [
        (Contact(0, None, True, True), 100, "failed", "CURRENT"),
        (Contact(0, None, True, False), 1, "responding", "NO_LEADER"),
        (Contact(0, 3, True), 3.4, "responding", "RESUMING"),
        (Contact(0, 3, True), 3.4, "failed", "NO_SERVER"),
        (Contact(0, 3, True), 3.5, "responding", "LATE"),
        (Contact(0, 3, False), 3.5, "responding", "SILENT"),
        (Contact(0, 3, True), 3.5, "silent", "SILENT"),
        (Contact(0, 3, True), 29.9, "responding", "LATE"),
        (Contact(0, 3, True), 30, "responding", "SILENT"),
        (Contact(0, 3, True, refused_since=3), 5.9, "responding", "LATE"),
        (Contact(0, 3, True, refused_since=3), 6, "responding", "REFUSED"),
        (Contact(0, 3, True, refused_since=3, rejected_until=8), 7, "responding", "REJECTED"),
        (Contact(0, 3, True, refused_since=3, rejected_until=8), 8, "responding", "REFUSED"),
    ],
)
def test_contact_determines_the_condition(contact, now, servers, expected):
    assert contact.find_condition(now, is_responding=servers == "responding", has_failed=servers == "failed").name == expected


TIMES = st.integers(1, 400).map(lambda tenths: tenths / 10)
CONTACTS = st.builds(Contact, TIMES, st.none() | TIMES, st.booleans(), st.booleans(), st.none() | TIMES, st.none() | TIMES)


@given(CONTACTS, TIMES, st.floats(0, 0.99), st.booleans(), st.booleans())
def test_condition_does_not_change_before_a_waiting_read_wakes(contact, now, fraction, is_responding, has_failed):
    later = now + fraction * (min(contact.find_next_change(now), 100) - now)
    found = {contact.find_condition(each, is_responding=is_responding, has_failed=has_failed) for each in (now, later)}
    assert len(found) == 1 or later == contact.find_next_change(now)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, "CURRENT"),
        ({"failing_since": 1.0}, "NO_SERVER"),
        ({"is_withheld": True}, "RETURNING"),
        ({"inherited": {("a", "web"): None}}, "NEW_CLUSTER"),
        ({"failing_since": 1.0, "find_view_condition": lambda: Condition.LATE}, "LATE"),
    ],
)
def test_record_has_the_condition_of_its_view_or_of_its_refresh(fields, expected):
    assert Record(Key(b"", ""), **fields).find_condition().name == expected


@pytest.mark.parametrize(
    ("new", "lags"),
    [
        (Version(0, 10, 5, -math.inf), False),
        (Version(0, 9, 5, -math.inf), True),
        (Version(0, 9, 1.2, 1.2), True),
        (Version(0, 9, 5, 5), False),
        (Version(1, 9, 1, 1), False),
    ],
)
def test_lower_index_counts_only_after_a_restore_or_from_a_later_leader(new, lags):
    assert new.lags(Version(0, 10, 1, 1)) == lags
