"""Answers as a function of records, members, the catalog and the token."""

import random
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import pytest
from msgspec.structs import replace

from discovery.acl.authorizer import Authorizer
from discovery.acl.identity import ANONYMOUS_ACCESSOR, EVERYONE, Identity
from discovery.acl.rules import parse
from discovery.features.callers import schema as s
from discovery.features.callers.answer import GONE_SECONDS, MIN_PERIOD_SECONDS, RESTART_SECONDS, Cluster, compute, format_time
from discovery.features.callers.record import ANY, RETENTION_SECONDS, SILENT_SECONDS, TAG, Entry, Period, Record, shorten
from discovery.model.server_members import ALIVE, CAPABILITIES_TAG, FAILED, LEFT

NOW: Final = 1_900_000_000
HOUR: Final = 3600
DAY: Final = 24 * HOUR
START: Final = NOW - 10 * DAY
TOKEN: Final = "11111111-2222-3333-4444-555555555555"
ALL_NODES: Final = 'node_prefix "" { policy = "read" }'
ALL_SERVICES: Final = 'service_prefix "" { policy = "read" }'


@dataclass
class Member:
    name: str
    status: int = ALIVE
    tags: dict[str, str] = field(default_factory=lambda: {CAPABILITIES_TAG: "callers", TAG: "1"})
    address: str = ""
    port: int = 0


CLUSTER: Final = Cluster(
    datacenter="dc1",
    now=NOW,
    members={"a": Member("a"), "b": Member("b")},
    addresses={"10.0.0.2": "b"},
    services={"web": "web", "db": "DB", "consul": "consul"},
    applications={"web", "db"},
    describe_token=lambda accessor: {TOKEN: "billing"}.get(accessor, ""),
)


def use(service: str, age: int = 60, via: str = "dns", **fields: Any) -> Entry:
    return Entry(service, via, count=1, first=NOW - age, last=NOW - age, **fields)


def record(node: str, *entries: Entry, periods: Iterable[Period] = (Period(START, NOW),), **fields: int) -> Record:
    periods = tuple(periods)
    return replace(Record(node, periods[-1].end, entries, periods, periods[0].start), **fields)


def token(*rules: str, accessor: str = "reader") -> Identity:
    return Identity(Authorizer(parse("\n".join(rules)).rules, allow_by_default=False, key=""), accessor)


def reply_to(
    records: Iterable[Record],
    identity: Identity = EVERYONE,
    cluster: Cluster = CLUSTER,
    others: Mapping[str, s.ReadReply] | None = None,
    **question: Any,
) -> s.ReadReply:
    """Return the reply to a question. The agents `a` and `b` have an empty record unless `records` has one."""
    by_node = {each.node: each for each in (record("a"), record("b"), *records)}
    steps = compute(s.ReadRequest(**question), identity, cluster, by_node.values(), others)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            reply: s.ReadReply = end.value
            return reply


def ask(*records: Record, **arguments: Any) -> s.Answer:
    answer = reply_to(records, **arguments).answer
    assert answer is not None
    return answer


def with_member(member: Member) -> Cluster:
    return replace(CLUSTER, members={**CLUSTER.members, member.name: member})


def missing(node: str, reason: str, start: int = START, end: int = NOW, datacenter: str = "dc1") -> s.Lack:
    return s.Lack(node=node, datacenter=datacenter, reason=reason, start=format_time(start), end=format_time(end))


def list_uses(answer: s.Answer) -> list[tuple[str, str]]:
    return [(row.service, row.node) for row in answer.callers]


# --- Questions ------------------------------------------------------------------------------------------------------


def test_service_has_only_its_own_callers_in_any_spelling() -> None:
    entry = Entry("db", "http", tag="v2", address="10.0.0.2", accessor=TOKEN, count=7, first=START, last=NOW - 5)
    answer = ask(record("a", entry, use("web"), use("db", datacenter="dc2"), use("db", peer="east")), service="dB", peer="")
    row = s.Caller(service="DB", datacenter="dc1", node="a", node_datacenter="dc1", address="10.0.0.2", address_node="b")
    row = replace(row, via="http", tag="v2", accessor_id=TOKEN, token_description="billing", count=7)
    row = replace(row, first=format_time(START), last=format_time(NOW - 5))
    assert answer == s.Answer(callers=[row], start=format_time(START), end=format_time(NOW), complete=True)


def test_service_with_a_long_name_is_found_and_used() -> None:
    name = "x" * 200
    cluster = replace(CLUSTER, services={shorten(name): name}, applications={shorten(name)})
    assert list_uses(ask(record("a", use(shorten(name))), cluster=cluster, service=name)) == [(name, "a")]
    assert ask(record("a", use(shorten(name))), cluster=cluster, unused=True).unused == []


def test_node_has_its_own_lookups_and_those_that_other_agents_saw_from_its_address() -> None:
    records = record("a", use("web"), use("db", address="10.0.0.2")), record("b", use("old", datacenter="dc2"))
    assert list_uses(ask(*records, node="B")) == [("DB", "a"), ("old", "b")]


def test_unused_services_have_no_lookup_in_the_period() -> None:
    uses = record("a", use("web"), use("db", 8 * DAY), use("db", datacenter="dc2"), use("db", peer="east"))
    answer = ask(uses, unused=True, seconds=7 * DAY)
    assert (answer.unused, answer.callers, answer.complete) == (["DB"], [], True)
    assert ask(uses, unused=True, seconds=9 * DAY).unused == []


def test_missing_names_have_no_instance_now() -> None:
    uses = record("a", use("web"), use("old", is_known=True), use("typo"), use("far", datacenter="dc2"))
    assert list_uses(ask(uses, missing=True)) == [("old", "a"), ("typo", "a")]


@pytest.mark.parametrize(("tag", "is_missing"), [("", False), ("V1", False), ("blue,v1", False), ("v3", True), ("v1,v2", True)])
def test_tags_are_missing_unless_one_instance_has_them_all(tag: str, is_missing: bool) -> None:
    cluster = replace(CLUSTER, list_tags=lambda name: [["v1", "Blue"], ["v2"]])
    assert len(ask(record("a", use("web", tag=tag)), cluster=cluster, missing=True).callers) == is_missing
    assert not ask(record("a", use("web", tag=ANY, address=ANY)), cluster=cluster, missing=True).complete


def test_open_use_counts_as_use_now_while_its_agent_reports() -> None:
    uses = record("a", use("db", 9 * DAY, "watch", is_open=True), periods=[Period(START, NOW - 100)])
    assert ask(uses, unused=True, seconds=HOUR).unused == ["web"]
    assert [(row.open, row.last) for row in ask(uses).callers] == [(True, format_time(NOW))]
    after_failure = ask(uses, cluster=with_member(Member("a", FAILED)))
    assert [(row.open, row.last) for row in after_failure.callers] == [(False, format_time(NOW - 100))]


def test_answer_keeps_the_latest_callers_and_says_that_it_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(s, "MAX_ROWS", 2)
    answer = ask(record("a", use("x", 1), use("y", 300), use("z", 2)))
    assert (list_uses(answer), answer.truncated, answer.complete) == ([("x", "a"), ("z", "a")], True, False)


# --- Period ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("seconds", "start", "is_complete"),
    [
        (0, START, True),
        (DAY, NOW - DAY, True),
        (11 * DAY, START, False),
        (1, NOW - MIN_PERIOD_SECONDS, True),
        (2**62, START, False),
    ],
)
def test_period_is_the_one_that_is_covered(seconds: int, start: int, is_complete: bool) -> None:
    answer = ask(seconds=seconds)
    assert (answer.start, answer.end, answer.complete) == (format_time(start), format_time(NOW), is_complete)


def test_period_ends_where_entries_expire() -> None:
    answer = ask(record("a", periods=[Period(NOW - 100 * DAY, NOW)]), seconds=60 * DAY)
    assert (answer.start, answer.complete) == (format_time(NOW - RETENTION_SECONDS), False)


# --- Lacking agents -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("member", "reason"),
    [
        (Member("c", FAILED), s.DOWN),
        (Member("c", LEFT), s.DOWN),
        (Member("c", tags={CAPABILITIES_TAG: "history"}), s.OFF),
        (Member("c", tags={}), s.CONSUL),
        (Member("c"), s.SILENT),
    ],
)
def test_agent_that_does_not_report_is_missing_since_its_last_report(member: Member, reason: str) -> None:
    answer = ask(cluster=with_member(member), service="web")
    assert (answer.lacking, answer.complete) == ([missing("c", reason)], False)
    end = NOW - SILENT_SECONDS - 1
    answer = ask(record("c", use("web", HOUR), periods=[Period(START, end)]), cluster=with_member(member), service="web")
    assert (answer.lacking, list_uses(answer)) == ([missing("c", reason, end)], [("web", "c")])


def test_agent_that_this_server_has_not_seen_yet_is_down() -> None:
    assert ask(cluster=replace(CLUSTER, agents={"c": "C"})).lacking == [missing("C", s.DOWN)]
    assert ask(record("c", periods=[Period(START, NOW - HOUR)])).lacking == [missing("c", s.DOWN, NOW - HOUR)]


def test_agent_that_is_gone_is_missing_only_what_a_crash_has_lost() -> None:
    end = NOW - GONE_SECONDS - HOUR
    assert ask(record("c", periods=[Period(START, end, True)])).complete
    crashed = record("c", periods=[Period(START, end)])
    assert ask(crashed).lacking == [missing("c", s.GAP, end, end + SILENT_SECONDS)]
    assert ask(crashed, seconds=DAY).complete


@pytest.mark.parametrize(
    ("is_stopped", "pause", "is_gap"), [(True, RESTART_SECONDS, False), (True, RESTART_SECONDS + 1, True), (False, 1, True)]
)
def test_crash_and_long_pause_are_gaps_and_a_restart_is_none(is_stopped: bool, pause: int, is_gap: bool) -> None:
    end = NOW - DAY
    paused = record("a", periods=[Period(START, end, is_stopped), Period(end + pause, NOW)])
    assert ask(paused).lacking == [missing("a", s.GAP, end, end + pause)] * is_gap
    assert ask(paused, seconds=HOUR).complete


def test_agent_that_joined_later_is_no_gap_unless_it_ran_without_counting() -> None:
    assert ask(record("a", periods=[Period(NOW - HOUR, NOW)])).complete
    assert ask(record("a", periods=[Period(NOW - HOUR, NOW)], first=NOW - DAY)).lacking == [
        missing("a", s.GAP, NOW - DAY, NOW - HOUR)
    ]


def test_restart_that_enables_the_feature_is_no_gap() -> None:
    assert ask(record("a", periods=[Period(START + RESTART_SECONDS, NOW)], first=START)).complete


@pytest.mark.parametrize(
    ("status", "age", "run_tag", "is_complete"),
    [
        (LEFT, HOUR, "1", True),
        (LEFT, HOUR, "", True),
        (LEFT, HOUR, "2", False),
        (FAILED, RESTART_SECONDS, "1", True),
        (FAILED, RESTART_SECONDS + 1, "1", False),
    ],
)
def test_final_report_covers_a_leave_or_a_short_restart(status: int, age: int, run_tag: str, is_complete: bool) -> None:
    stopped = replace(record("c", periods=[Period(START, NOW - age, True)]), run_tag=run_tag)
    assert ask(stopped, cluster=with_member(Member("c", status))).complete == is_complete


@pytest.mark.parametrize("seconds", [1, 300, 400, HOUR])
def test_complete_answer_ends_with_a_report_inside_its_period(seconds: int) -> None:
    for age in range(0, 600, 10):
        reply = reply_to([record("a", periods=[Period(START, NOW - age)])], seconds=seconds)
        assert reply.answer is not None
        assert not reply.answer.complete or reply.answer.start < format_time(NOW - age) == reply.reported_until


def test_time_before_any_agent_counted_is_no_gap() -> None:
    assert ask(record("a", first=START - DAY)).complete


@pytest.mark.parametrize("question", [{"service": "web"}, {"unused": True}, {"service": "old"}, {"missing": True}, {}])
def test_dropped_entries_are_missing_until_their_last_use(question: dict[str, Any]) -> None:
    assert ask(record("a", dropped=NOW - DAY), **question).lacking == [missing("a", s.DROPPED, end=NOW - DAY)]
    assert ask(record("a", dropped=NOW - DAY), seconds=HOUR, **question).complete


def test_folded_entry_may_have_the_lookups_of_another_node() -> None:
    folded = record("a", use("web", DAY, address=ANY))
    assert ask(folded, node="b").lacking == [missing("a", s.DROPPED, end=NOW - DAY)]
    assert [ask(folded, node="a").complete, ask(folded, service="web").complete] == [True, True]


@pytest.mark.parametrize(("exported", "is_missing"), [("web", True), ("*", True), ("db", False)])
def test_callers_at_peers_are_missing(exported: str, is_missing: bool) -> None:
    cluster, expected = replace(CLUSTER, exported={exported}), [missing("", s.PEERS)] * is_missing
    assert ask(cluster=cluster, service="web").lacking == expected
    assert ask(record("a", use("db")), cluster=cluster, unused=True).lacking == expected


@pytest.mark.parametrize("member", [Member("c", FAILED), Member("c")])
def test_service_is_not_unused_while_an_agent_is_lacking(member: Member) -> None:
    answer = ask(record("a", use("db")), cluster=with_member(member), unused=True)
    assert (answer.unused, answer.unknown) == ([], ["web"])


def test_export_makes_only_the_exported_service_unknown() -> None:
    answer = ask(cluster=replace(CLUSTER, exported={"web"}), unused=True)
    assert (answer.unused, answer.unknown) == (["DB"], ["web"])


@pytest.mark.parametrize("seed", range(30))
def test_each_moment_that_an_agent_lost_in_a_crash_is_missing(seed: int) -> None:
    rng = random.Random(seed)
    times = sorted(rng.sample(range(START, NOW), 8))
    periods = [Period(start, end) for start, end in zip(times[::2], times[1::2], strict=True)]
    answer = ask(record("a", periods=periods), seconds=rng.randrange(1, 12 * DAY))
    for moment in (rng.randrange(times[0], NOW - SILENT_SECONDS) for _ in range(50)):
        if (text := format_time(moment)) > answer.start and not any(each.start <= moment <= each.end for each in periods):
            assert any(each.start <= text <= each.end for each in answer.lacking)


# --- Tokens ---------------------------------------------------------------------------------------------------------


def test_token_sees_only_callers_of_its_services_and_nodes() -> None:
    records = record("a", use("web"), use("db"), use("web", address="10.0.0.2")), record("b", use("web"))
    answer = ask(*records, identity=token('node "a" { policy = "read" }', 'service "web" { policy = "read" }'))
    assert (list_uses(answer), answer.hidden, answer.complete) == ([("web", "a")], True, False)
    assert ask(*records, identity=token(ALL_NODES, 'service "DB" { policy = "read" }'), service="db").complete


@pytest.mark.parametrize("question", [{"service": "db"}, {"node": "b"}])
def test_answer_about_a_forbidden_name_does_not_depend_on_its_use(question: dict[str, Any]) -> None:
    identity = token('node "a" { policy = "read" }', 'service "web" { policy = "read" }')
    answer = ask(record("b", use("db")), identity=identity, **question)
    assert answer == ask(identity=identity, **question)
    assert (answer.hidden, answer.complete) == (True, False)


def test_anonymous_token_does_not_learn_whether_a_hidden_caller_exists() -> None:
    identity = token(ALL_SERVICES, 'node "a" { policy = "read" }', accessor=ANONYMOUS_ACCESSOR)
    answer = ask(identity=identity, service="web")
    assert answer.hidden
    assert answer == ask(record("b", use("web")), identity=identity, service="web")


def test_hidden_node_still_makes_a_service_used_and_is_missing_without_its_name() -> None:
    answer = ask(record("b", use("web")), identity=token(ALL_SERVICES), cluster=with_member(Member("c", FAILED)), unused=True)
    assert (answer.unused, answer.unknown, answer.lacking) == ([], ["DB"], [missing("", s.DOWN)])
    answer = ask(identity=token('service "web" { policy = "read" }'), unused=True)
    assert (answer.unused, answer.hidden) == (["web"], True)


def test_tokens_are_shown_only_with_acl_read() -> None:
    uses = record("a", use("web", 9, accessor=TOKEN), use("web", 5, accessor="deleted"))
    rows = ask(uses, identity=token(ALL_NODES, ALL_SERVICES, 'acl = "read"')).callers
    assert [(row.accessor_id, row.token_description) for row in rows] == [(TOKEN, "billing"), ("deleted", "")]
    (row,) = ask(uses, identity=token(ALL_NODES, ALL_SERVICES)).callers
    assert row == replace(rows[0], accessor_id="", token_description="", count=2, last=format_time(NOW - 5))


@pytest.mark.parametrize(
    ("via", "detail", "shown"),
    [
        ("upstream", "web", "web"),
        ("upstream", "db", ""),
        ("query", "near", "near"),
        ("query", "secret", ""),
        ("query", TOKEN, ""),
    ],
)
def test_detail_needs_its_own_permission(via: str, detail: str, shown: str) -> None:
    queries = 'query_prefix "" { policy = "read" } query "secret" { policy = "deny" }'
    identity = token(ALL_NODES, 'service "web" { policy = "read" }', queries)
    assert [row.detail for row in ask(record("a", use("web", via=via, detail=detail)), identity=identity).callers] == [shown]


# --- Other datacenters ----------------------------------------------------------------------------------------------


def ask_both(*remote: Record, remote_identity: Identity = EVERYONE, **question: Any) -> s.Answer:
    """Return the answer of `dc1`, which has no lookups itself. `dc2` has the records `remote`, and a service `old` of its own."""
    cluster = replace(CLUSTER, datacenter="dc2", services={"old": "old"}, applications={"old"})
    return ask(others={"dc2": reply_to(remote, remote_identity, cluster, origin="dc1", **question)}, **question)


def test_lookups_in_another_datacenter_count_if_they_are_for_this_one() -> None:
    uses = record("a", use("db", datacenter="dc1"), use("old", datacenter="dc1"), use("web"), use("web", datacenter="dc3"))
    answer = ask_both(uses, service="db")
    assert [(row.service, row.datacenter, row.node_datacenter) for row in answer.callers] == [("DB", "dc1", "dc2")]
    assert answer.complete
    assert ask_both(uses, unused=True).unused == ["web"]
    assert list_uses(ask_both(uses, missing=True)) == [("old", "a")]


def test_answer_has_what_another_datacenter_is_missing() -> None:
    assert ask(others={"dc2": s.ReadReply()}).lacking == [missing("", s.DATACENTER, datacenter="dc2")]
    silent = record("a", periods=[Period(START, NOW - DAY)])
    assert ask_both(silent).lacking == [missing("a", s.SILENT, NOW - DAY, datacenter="dc2")]
    assert ask_both(remote_identity=token(), unused=True).lacking == [missing("", s.DATACENTER, datacenter="dc2")]


def test_period_begins_when_all_datacenters_counted() -> None:
    records = [record(node, periods=[Period(NOW - DAY, NOW)]) for node in "ab"]
    answer = ask_both(*records, unused=True, seconds=7 * DAY)
    assert (answer.start, answer.complete) == (format_time(NOW - DAY), False)
    assert ask_both(*records, unused=True, seconds=HOUR).complete
