"""Placement of replicas, the requests of operators, and the status, on a model of the cluster."""

from collections import Counter
from itertools import product
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.base.errors import InvalidRequest, NotFound
from discovery.features.ranges.backups.restore import WAIT_SECONDS, _add_staged
from discovery.features.ranges.logic import actions, declarations, status
from discovery.features.ranges.logic.placement import choose_new_leader
from discovery.features.ranges.logic.prefixes import list_blocked_prefixes
from discovery.features.ranges.schema import RangedPrefix
from discovery.features.ranges.schema.control import CreateRequest, RecoveryPlan, UpdateRequest
from discovery.features.ranges.schema.spans import span_of
from tests.framework.plugins.tiers import split_cases

from .placement_model import Model, choose_split_key


def start(zones: str, *prefixes: str) -> Model:
    model = Model(zones)
    for prefix in prefixes or ("vault/",):
        model.create(prefix)
    model.settle()
    return model


def lose(model: Model, *names: str) -> None:
    for name in names:
        model.set_up(name, False)
    model.settle()


def repair(model: Model) -> None:
    model.let_repair_time_pass()
    model.settle()


def drain(model: Model, name: str) -> None:
    model.table = declarations.set_draining(model.survey, name, is_draining=True)


def get_state(model: Model) -> str:
    return status.build_list(model.survey).ranges[0].state


def test_new_ranges_spread_over_zones_servers_and_processes() -> None:
    model = start("aabbcc", "a/", "b/", "c/", "d/")
    for row in model.table.ranges:
        assert sorted(model.servers[each.server].zone for each in row.replicas) == ["a", "b", "c"]
    assert sorted((each.server, each.process) for each in model.list_replicas()) == sorted(product(model.servers, (0, 1)))
    listed = status.build_list(model.survey)
    assert {each.state for each in listed.prefixes} == {"ready"}
    assert {(each.state, each.failure_tolerance, each.end) for each in listed.ranges} == {("healthy", 1, "")}


def test_keys_move_only_when_all_replicas_vote() -> None:
    model = Model("abc")
    model.create("vault/")
    model.control()
    lose(model, "s3")
    assert (model.table.ranges[0].span, get_state(model)) == (None, "adding s3")


def test_new_range_without_its_founder_is_created_elsewhere() -> None:
    model = Model("abcd")
    model.create("vault/")
    model.control()
    lose(model, "s1")
    repair(model)
    assert (model.list_holders(), get_state(model)) == (["s2", "s3", "s4"], "healthy")


def test_failed_server_is_replaced_only_after_the_repair_time() -> None:
    model = start("abcac")
    lose(model, "s3")
    assert (model.list_holders(), get_state(model)) == (["s1", "s2", "s3"], "waiting for s3")
    repair(model)
    assert (model.list_holders(), get_state(model)) == (["s1", "s2", "s5"], "healthy")


def test_failed_replica_stays_while_no_server_can_replace_it() -> None:
    model = start("abc")
    lose(model, "s3")
    repair(model)
    assert model.list_holders() == ["s1", "s2", "s3"]


def test_replica_of_a_removed_server_votes_until_its_successor_does() -> None:
    model = start("abc")
    old = model.table.ranges[0].replicas[2]
    model.remove("s3")
    model.settle()
    model.trailing = {"s4": 0}
    model.add_server("c")
    model.settle()
    assert (get_state(model), model.groups[1].members[old.id]) == ("adding s4", True)
    model.trailing = {}
    model.settle()
    assert (model.list_holders(), get_state(model), model.now) == (["s1", "s2", "s4"], "healthy", 0)
    assert not model.survey.avoided_until


def test_removed_servers_keep_their_replicas_in_a_range_without_majority() -> None:
    model = start("abcde")
    model.remove("s1")
    model.remove("s2")
    model.settle()
    assert (model.list_holders(), get_state(model)) == (["s1", "s2", "s3"], "no leader")
    model.set_up("s1", True)
    model.settle()
    assert (model.list_holders(), get_state(model)) == (["s1", "s3", "s4"], "healthy")


def test_lost_directory_is_replaced_under_a_new_id() -> None:
    model = start("abca")
    lost = model.table.ranges[0].replicas[1]
    del model.directories[lost.id]
    model.settle()
    assert (model.list_holders(), get_state(model)) == (["s1", "s2", "s3"], "healthy")
    assert model.events.count("starting range replica") == 4
    assert lost.id not in model.groups[model.table.ranges[0].id].members


def test_replica_returns_to_a_zone_that_was_lost() -> None:
    model = start("abca")
    lose(model, "s3")
    repair(model)
    assert model.list_holders() == ["s1", "s2", "s4"]
    model.set_up("s3", True)
    model.settle()
    assert sorted(model.servers[each].zone for each in model.list_holders()) == ["a", "b", "c"]


@pytest.mark.parametrize("zones", ["abcab", "abcabc", "     "])
@pytest.mark.parametrize("name", ["s1", "s2", "s3"])
def test_server_that_cannot_run_replicas_is_avoided_for_an_hour(zones: str, name: str) -> None:
    model = start(zones)
    model.broken = {name}
    model.settle()
    repair(model)
    for prefix in ("a/", "b/", "c/"):
        model.create(prefix)
    model.let_repair_time_pass(3500)
    model.settle()
    assert {each.state for each in status.build_list(model.survey).ranges} == {"healthy"}
    assert model.survey.replica_counts[name] == 0
    model.broken = set()
    repair(model)
    assert model.survey.replica_counts[name] > 0


def test_avoided_servers_take_turns_if_there_is_no_other() -> None:
    model = start("abcd")
    model.broken = {"s3", "s4"}
    for _ in range(4):
        repair(model)
    model.broken = {"s3"}
    for _ in range(2):
        repair(model)
    assert (model.list_holders(), get_state(model)) == (["s1", "s2", "s4"], "healthy")


@pytest.mark.parametrize("is_founder", [True, False])
def test_repeated_restore_avoids_the_server_that_failed_it(is_founder: bool) -> None:
    model, saved = Model("abcd"), [(RangedPrefix(prefix="a/"), span_of("a/"))]
    model.broken, model.trailing = ({"s1"}, {}) if is_founder else (set(), {"s2": 0})
    model.table = _add_staged(saved, model.survey)
    model.settle()
    model.let_repair_time_pass(WAIT_SECONDS - 1)
    model.deadlines.reset()
    model.table = _add_staged(saved, model.survey)
    assert model.list_holders() == ["s2" if is_founder else "s1", "s3", "s4"]


def test_learner_that_never_catches_up_does_not_block_the_repair() -> None:
    model = start("   ", "a/", "b/")
    model.trailing = {"s4": 0}
    model.add_server("")
    model.settle()
    assert get_state(model) == "adding s4"
    model.add_server("")
    lose(model, "s1")
    for _ in range(3):
        repair(model)
    assert model.list_holders(0) == model.list_holders(1) == ["s2", "s3", "s5"]


def test_learner_stays_while_it_advances_or_may_be_receiving_a_large_snapshot() -> None:
    model = start("abcde")
    model.sizes, model.trailing = {"vault/key": 3000 << 20}, {"s4": 0}
    drain(model, "s1")
    model.settle()
    for index in range(3):
        model.trailing["s4"] = index
        model.let_repair_time_pass(3500)
        model.settle()
        assert get_state(model) == "adding s4"
    # A restart of its process is not progress.
    for is_up in (False, True):
        model.set_up("s4", is_up)
        model.report()
    repair(model)
    assert (model.list_holders(), get_state(model)) == (["s2", "s3", "s5"], "healthy")


def test_server_receives_one_snapshot_at_a_time() -> None:
    model = start("abc", "a/", "b/")
    model.add_server("c")
    drain(model, "s3")
    model.control()
    assert [each.server for each in model.list_replicas()].count("s4") == 1
    model.settle()
    assert model.list_holders(0) == model.list_holders(1) == ["s1", "s2", "s4"]


def test_drain_without_a_spare_server_names_the_obstacle() -> None:
    model = start("abc")
    drain(model, "s1")
    model.settle()
    reply = status.describe_drain(model.survey, declarations.find_server(model.survey, "S1"))
    assert (reply.remaining, reply.obstacle) == ([1], "no other server can take a replica of range 1: add a server")


def test_range_shrinks_when_servers_leave_but_keeps_one_replica() -> None:
    model = start("abc")
    for name, holders in (("s1", ["s2", "s3"]), ("s2", ["s3"]), ("s3", ["s3"])):
        model.servers[name] = model.servers[name]._replace(is_leaving=True)
        model.settle()
        assert model.list_holders() == holders
    assert get_state(model) == "1 of 3 replicas"


def test_server_is_needed_only_if_the_others_are_no_majority() -> None:
    model = start("abcd")
    assert not any(status.explain_need(model.survey, name) for name in model.servers)
    lose(model, "s3")
    assert [name for name in model.servers if status.explain_need(model.survey, name)] == ["s1", "s2"]
    lose(model, "s2")
    assert "range recover -id=1" in status.explain_need(model.survey, "s3")


def test_range_without_majority_waits_for_the_operator() -> None:
    model = start("abcde")
    with pytest.raises(InvalidRequest, match="does not need recovery"):
        declarations.recover_ranges(model.survey, [1])
    lose(model, "s1", "s2")
    repair(model)
    assert (model.list_holders(), get_state(model)) == (["s1", "s2", "s3"], "no leader")
    model.table = declarations.recover_ranges(model.survey, [1])
    model.settle()
    assert (model.list_holders(), get_state(model)) == (["s3", "s4", "s5"], "healthy")


@given(st.lists(st.sampled_from(["running", "starting", "down", "removed", "emptied"]), min_size=5, max_size=5))
def test_plan_of_recovery_names_exactly_the_ranges_that_can_and_must_be_recovered(states: list[str]) -> None:
    model = start("     ", "a/", "b/", "c/", "d/")
    by_name = dict(zip(model.servers, states, strict=True))
    for name, state in by_name.items():
        model.servers[name] = model.servers[name]._replace(is_up=state not in ("down", "removed"), is_removed=state == "removed")
    model.broken = {name for name, state in by_name.items() if state == "starting"}
    model.directories = {key: name for key, name in model.directories.items() if by_name[name] != "emptied"}
    model.report()
    recoverable = []
    for listed in status.build_list(model.survey).ranges:
        names = [each.server for each in listed.replicas]
        running, starting = ([name for name in names if by_name[name] == state] for state in ("running", "starting"))
        lost = [name for name in names if name not in running + starting]
        plan = RecoveryPlan(survivor="".join(running), lost=lost, starting=starting)
        assert listed.recovery == (None if len(running) > 1 else plan)
        if len(running) == 1 and not starting:
            recoverable.append(listed.id)
        else:
            reason = "does not need recovery" if len(running) > 1 else "has not opened" if starting else "No replica"
            with pytest.raises(InvalidRequest, match=reason):
                declarations.recover_ranges(model.survey, [*recoverable, listed.id])
    model.table = declarations.recover_ranges(model.survey, recoverable)
    assert {row.id for row in model.table.ranges if row.recovery} == set(recoverable)
    assert not any(each.recovery for each in status.build_list(model.survey).ranges if each.id in recoverable)
    model.settle()
    assert all(each.leader for each in status.build_list(model.survey).ranges if each.id in recoverable)


def test_recovery_stops_waiting_for_a_replica_that_never_starts() -> None:
    model = start("abc")
    model.broken = {"s2"}
    lose(model, "s1")
    repair(model)
    assert status.build_list(model.survey).ranges[0].recovery == RecoveryPlan(survivor="s3", lost=["s1", "s2"])
    assert declarations.recover_ranges(model.survey, [1]).ranges[0].recovery


def test_recovery_without_any_replica_is_refused() -> None:
    model = start("abcde")
    lose(model, "s1", "s2", "s3")
    with pytest.raises(InvalidRequest, match="No replica of range 1"):
        declarations.recover_ranges(model.survey, [1])
    with pytest.raises(NotFound, match="Unknown range 9"):
        declarations.recover_ranges(model.survey, [9])


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"prefix": "other"}, "must end with a slash"),
        ({"prefix": ""}, "must end with a slash"),
        ({"prefix": "/"}, "not begin with one"),
        ({"prefix": "_dismissed/n1/"}, "stay with the catalog"),
        ({"prefix": "a\n/"}, "printable"),
        ({"prefix": "\ud800/"}, "printable"),
        ({"prefix": "x" * 512 + "/"}, "too long"),
        ({"prefix": "apps/vault/"}, "exists"),
        ({"prefix": "apps/"}, "cannot nest"),
        ({"prefix": "apps/vault/core/"}, "cannot nest"),
        ({"depth": -1}, "Invalid depth"),
        ({"depth": 9}, "Invalid depth"),
        ({"depth": 1, "split_size": 100}, "Invalid split size"),
        ({"split_size": 1 << 20}, "no effect"),
        ({"replicas": 1}, "3, 5 or 7"),
        ({"replicas": 4}, "3, 5 or 7"),
        ({"replicas": 5}, "but the datacenter has 3"),
        ({"max_size": -1}, "Invalid maximum size"),
    ],
)
def test_invalid_prefix_is_refused(fields: dict[str, Any], error: str) -> None:
    model = start("abc", "apps/vault/")
    with pytest.raises(InvalidRequest, match=error):
        declarations.create_prefix(model.survey, CreateRequest(**{"prefix": "apps/vaults/", **fields}), voters=3)


@pytest.mark.parametrize(("voters", "replicas"), list(enumerate([3, 3, 3, 3, 5, 5, 7, 7, 7], 1)))
def test_default_replicas_tolerate_the_failures_of_the_main_group(voters: int, replicas: int) -> None:
    table = declarations.create_prefix(start("abcabcabc").survey, CreateRequest(prefix="new/"), voters=voters)
    assert table.prefixes[0].replicas == replicas


def test_only_default_replicas_follow_the_main_group() -> None:
    model = start("abc", "explicit/")
    for prefix in ("default/", "updated/"):
        model.create(prefix, None)
    model.table = declarations.update_prefix(model.survey, UpdateRequest(prefix="default/", max_size=1 << 30))
    model.table = declarations.update_prefix(model.survey, UpdateRequest(prefix="updated/", replicas=3))

    def count_replicas() -> int:
        model.settle()
        counts = {row.prefix: len(row.replicas) for row in model.table.ranges}
        assert (counts["explicit/"], counts["updated/"]) == (3, 3)
        return counts["default/"]

    assert count_replicas() == 3
    for zone, expected in zip("abca", (3, 5, 5, 7), strict=True):
        model.add_server(zone)
        assert count_replicas() == expected
    model.set_up("s7", False)
    assert count_replicas() == 7
    model.remove("s7")
    assert count_replicas() == 5
    for name, expected in (("s1", 5), ("s2", 3)):
        model.table = declarations.set_draining(model.survey, name, is_draining=True)
        assert count_replicas() == expected
        assert name not in {each.server for each in model.list_replicas()}


def test_new_range_is_refused_when_the_processes_are_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actions, "MAX_REPLICAS_PER_PROCESS", 1)
    model = start("abc")
    model.create("tenants/", depth=1)
    model.settle()
    error = "which is the limit: s1, s2, s3. Raise ranges.processes"
    with pytest.raises(InvalidRequest, match=error):
        model.create("other/")
    with pytest.raises(InvalidRequest, match=error):
        declarations.set_boundary(model.survey, "tenants/b/", is_kept=True)


def test_ranges_that_have_no_servers_yet_count_towards_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actions, "MAX_REPLICAS_PER_PROCESS", 2)
    model = Model("abc")
    for prefix in ("a/", "b/", "tenants/"):
        model.create(prefix, depth=1)
    for _repetition in range(2):
        model.table = declarations.set_boundary(model.survey, "tenants/b/", is_kept=True)
    with pytest.raises(InvalidRequest, match="which is the limit"):
        model.create("c/")
    with pytest.raises(InvalidRequest, match="which is the limit"):
        declarations.set_boundary(model.survey, "tenants/c/", is_kept=True)
    model.settle()
    assert (len(model.table.ranges), list_blocked_prefixes(model.survey)) == (4, [])


def test_restore_counts_only_its_own_ranges_towards_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actions, "MAX_REPLICAS_PER_PROCESS", 1)
    model = start("abc", "a/", "b/")
    saved = [(RangedPrefix(prefix=name), span_of(name)) for name in ("a/", "b/", "c/")]
    model.table = _add_staged(saved[:2], model.survey)
    model.settle()
    assert [(view.row.phase, view.is_settled) for view in model.survey.list_ranges()] == [("", True)] * 2 + [("staged", True)] * 2
    with pytest.raises(InvalidRequest, match=r"3 ranges, which exceed the limit .* raise ranges\.processes"):
        _add_staged(saved, model.survey)
    lose(model, "s3")
    with pytest.raises(InvalidRequest, match="needs 3 running servers"):
        _add_staged(saved, model.survey)


def test_split_beyond_the_limit_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actions, "MAX_REPLICAS_PER_PROCESS", 1)
    assert list_blocked_prefixes(start_tenants("abc", 20).survey) == ["t/"]


def test_update_and_delete_need_the_exact_prefix() -> None:
    model = start("abc")
    with pytest.raises(NotFound, match="not a ranged prefix"):
        declarations.update_prefix(model.survey, UpdateRequest(prefix="vault/core/", max_size=1))
    with pytest.raises(NotFound, match="not a ranged prefix"):
        declarations.delete_prefix(model.survey, "vault")


# --- Prefixes with several ranges ---

KIB = 1024


def start_tenants(zones: str, count: int, **settings: int) -> Model:
    """Return a model with `count` key groups of 20 KiB, which are split above 64 KiB."""
    model = Model(zones)
    model.sizes = {f"t/{number:02}/{key}": 10 * KIB for number in range(count) for key in "ab"}
    model.create("t/", depth=1, split_size=64 * KIB, **settings)
    model.settle()
    return model


def merge(model: Model) -> None:
    model.let_merge_time_pass()
    model.settle()


def list_starts(model: Model) -> list[str]:
    return [each.start for each in status.build_list(model.survey).ranges]


@pytest.mark.parametrize(
    ("depth", "sizes", "expected"),
    [
        (1, {"t/a/1": 10, "t/b/1": 10, "t/c/1": 10, "t/d/1": 10}, "t/c/"),
        (1, {"t/a/1": 1, "t/b/1": 500, "t/b/2": 500}, "t/b/"),
        (1, {"t/a/1": 500, "t/a/2": 500, "t/b/1": 1, "t/c/1": 1}, "t/b/"),
        (1, {"t/a/1": 500, "t/a/2": 500}, ""),
        (1, {"t/": 500, "t/a": 500}, "t/a"),
        (1, {"t/a": 500, "t/" + "b" * 510: 0, "t/c": 1}, "t/" + "b" * 510),
        (1, {"t/a": 500, "t/" + "b" * 511: 0, "t/c": 1}, "t/c"),
        (1, {"t/a": 500, "t/" + "é" * 256 + "/1": 0}, ""),
        (1, {"t/a": 500, "t/b/" + "x" * 600: 0}, "t/b/"),
        (2, {"t/a/x/1": 10, "t/a/x/2": 10, "t/a/y/1": 10}, "t/a/y/"),
    ],
)
def test_split_key_is_the_key_group_nearest_the_middle(depth: int, sizes: dict[str, int], expected: str) -> None:
    assert choose_split_key(sizes, RangedPrefix(prefix="t/", depth=depth)) == expected


def test_large_ranges_split_and_merge_again_when_small() -> None:
    model = start_tenants("abc", 8)
    assert list_starts(model) == ["t/", "t/02/", "t/04/", "t/06/"]
    model.sizes = {"t/00/a": 10 * KIB, "t/07/a": 10 * KIB}
    model.settle()
    assert len(list_starts(model)) == 4
    merge(model)
    assert len(list_starts(model)) == 2


def test_boundary_of_an_operator_stays_until_it_is_cancelled() -> None:
    model = start_tenants("abc", 0)
    model.table = declarations.set_boundary(model.survey, "t/big/", is_kept=True)
    model.settle()
    merge(model)
    assert list_starts(model) == ["t/", "t/big/"]
    model.table = declarations.set_boundary(model.survey, "t/big/", is_kept=False)
    merge(model)
    assert list_starts(model) == ["t/"]


@pytest.mark.parametrize(
    ("key", "error"),
    [("t/", "already starts"), ("t/a/b", 'inside the key group "t/a/"'), ("v/a/", "depth 0"), ("x/", "not under")],
)
def test_split_inside_a_key_group_is_refused(key: str, error: str) -> None:
    model = start_tenants("abc", 0)
    model.create("v/")
    with pytest.raises((InvalidRequest, NotFound), match=error):
        declarations.set_boundary(model.survey, key, is_kept=True)


def test_size_limit_counts_all_ranges_of_a_prefix() -> None:
    model = start_tenants("abc", 8, max_size=150 * KIB)
    assert model.table.prefixes[0].is_full
    del model.sizes["t/00/a"], model.sizes["t/07/a"]
    model.settle()
    assert not model.table.prefixes[0].is_full


@pytest.mark.parametrize("cause", ["no report", "restart", "learner"])
def test_size_is_unknown_without_a_voter_that_has_applied_its_log(cause: str) -> None:
    model = start_tenants("abc", 8, max_size=150 * KIB)
    known = status.build_list(model.survey)
    lose(model, "s1", "s2")
    assert [each.size for each in status.build_list(model.survey).ranges] == [each.size for each in known.ranges]
    changes: dict[str, Any] = {"is_replaying": True} if cause == "restart" else {"members": ()}
    model.reports = {key: replace(each, size=0, **changes) for key, each in model.reports.items() if cause != "no report"}
    model.control()
    listed = status.build_list(model.survey)
    assert {(each.keys, each.size, each.write_rate) for each in listed.ranges} == {(None, None, None)}
    assert (listed.prefixes[0].size, model.table.prefixes[0].is_full) == (None, True)


def test_new_servers_get_their_share_of_replicas_and_leaders() -> None:
    model = start_tenants("abc", 32)
    for zone in "abc":
        model.add_server(zone)
    model.settle()
    ranges = status.build_list(model.survey).ranges
    assert Counter(each.server for each in model.list_replicas()) == dict.fromkeys(model.servers, 8)
    leaders = Counter(each.leader for each in ranges)
    assert max(leaders.values()) - min(leaders[name] for name in model.servers) <= 2
    assert model.events.count("adding replica to range for balance") == 24
    check_final_placement(model)


def test_balancing_returns_no_leadership_to_an_outdated_replica() -> None:
    model = start("abc", "a/", "b/", "c/")
    for row in model.table.ranges:
        model.groups[row.id].leader = next(each.id for each in row.replicas if each.server == "s1")
    model.report()
    chosen = choose_new_leader(model.survey)
    assert chosen is not None
    outdated = [each.id for each in model.list_replicas() if each.server == chosen[1].server]
    model.reports |= {each: replace(model.reports[each], is_outdated=True) for each in outdated}
    assert choose_new_leader(model.survey) is None
    assert get_state(model) == f"waiting for {chosen[1].server}"


# --- Random faults and requests ---


def disturb(model: Model) -> None:
    """Cause one fault or one request of an operator."""
    rng = model.rng
    name, prefix = rng.choice(list(model.servers)), f"{rng.choice('abcd')}/"
    try:
        match rng.randrange(14):
            case 0 | 1:
                model.set_up(name, not model.servers[name].is_up)
            case 2:
                model.let_repair_time_pass()
            case 3:
                model.table = declarations.set_draining(model.survey, name, is_draining=name not in model.table.draining)
            case 4 | 5:
                model.create(prefix, rng.choice((3, 3, 5)), **rng.choice(({}, {"depth": 1, "split_size": 64 * KIB})))
            case 6:
                model.table = declarations.update_prefix(model.survey, UpdateRequest(prefix=prefix, replicas=rng.choice((3, 5))))
            case 7:
                model.table = declarations.delete_prefix(model.survey, prefix)
            case 8 | 9:
                model.sizes |= {f"{prefix}{group}/key": rng.choice((0, 0, 40 * KIB)) for group in "uvwx"}
            case 10:
                model.let_merge_time_pass()
            case 11:
                model.table = declarations.set_boundary(model.survey, f"{prefix}{rng.choice('vw')}/", is_kept=rng.random() < 0.5)
            case 12:
                model.remove(name)
            case _:
                model.servers[name] = model.servers[name]._replace(is_leaving=not model.servers[name].is_leaving)
    except InvalidRequest, NotFound:
        # The request does not fit the current state.
        return


@pytest.mark.parametrize("seeds", split_cases(short=[range(15)], long=[range(15, 60)]), ids=str)
def test_placement_keeps_majorities_and_converges_after_faults(seeds: range) -> None:
    for seed in seeds:
        print(f"seed {seed}")
        model = Model(("aabbc", "abcde", "aaabbcc", "     ", "aaaab", "ab  c")[seed % 6], seed)
        steps = (model.run_servers, model.run_leaders, model.report, model.control, model.finish_moves)
        for _ in range(400):
            model.rng.choice(steps)() if model.rng.random() < 0.85 else disturb(model)
        model.settle()
        for name, server in model.servers.items():
            model.servers[name] = server._replace(is_up=True, is_leaving=False, is_removed=False)
            model.table = declarations.set_draining(model.survey, name, is_draining=False)
        model.settle()
        # A server that was too slow to start a replica is avoided for some hours.
        model.let_repair_time_pass(24 * 3600)
        model.settle()
        check_final_placement(model)


def check_final_placement(model: Model) -> None:
    listed = status.build_list(model.survey)
    assert {each.state for each in listed.prefixes} <= {"ready"}
    assert {each.state for each in listed.ranges} <= {"healthy"}
    for prefix in model.table.prefixes:
        own = [each for each in listed.ranges if each.prefix == prefix.prefix]
        assert [*(each.start for each in own), ""] == [prefix.prefix, *(each.end for each in own)]
        assert set(prefix.boundaries) <= {each.start for each in own}
        assert not prefix.depth or all(each.size is not None and each.size <= prefix.split_size for each in own)
    for row in model.table.ranges:
        assert model.groups[row.id].members == {each.id: True for each in row.replicas}
        zones = Counter(model.servers[each.server].failure_domain for each in row.replicas)
        unused = [server for server in model.servers.values() if server.id not in {each.server for each in row.replicas}]
        assert all(max(zones.values()) - zones[server.failure_domain] <= 1 for server in unused)
