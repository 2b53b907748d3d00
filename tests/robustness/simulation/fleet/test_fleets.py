"""Generated histories of whole fleets. `scripts/dev/simulate` runs more seeds, and reduces failures."""

from unittest import mock

import pytest

from discovery.replication.applier import Applier

from .federation.peers import Peers
from .history import (
    CI_SEEDS,
    FIRST_DISK_SEED,
    FIRST_FEDERATION_SEED,
    FIRST_HALF_APPLIED_SEED,
    FIRST_HOSTILE_SEED,
    FIRST_PEERING_SEED,
    FIRST_REVOCATION_SEED,
    FIRST_UNAPPLIED_SEED,
    SCENARIO_WEIGHTS,
    Step,
    count_faults,
    find_length,
    mix_scenarios,
    rank_seeds,
    simulate,
)
from .invariants.half_applied import pause_after_each_step, require_no_read_in_pauses
from .planted_bugs import ALL_BUGS, DISK_BUGS, FEDERATION_BUGS, LATE_BUGS, NEEDS, OUTAGE_BUGS, OUTDATED_BUGS, PEERING_BUGS, plant


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.timeout(2400)  # Some seeds need 200 s of CPU time, and get a fraction of a core.
@pytest.mark.parametrize("seed", [seed for seed in mix_scenarios(0, sum(SCENARIO_WEIGHTS.values())) if seed not in CI_SEEDS])
def test_fleet_keeps_its_promises_through_faults(seed: int) -> None:
    result = simulate(seed)
    assert not result.failure, result.describe()
    assert count_faults(result.counts) >= find_length(seed).faults
    assert result.counts.total() - count_faults(result.counts) >= find_length(seed).operations


@pytest.mark.timeout(600)
def test_hostile_members_change_nothing_in_a_healthy_fleet() -> None:
    names = ["join_as_hostile", "change_hostile_tags", "join_as_hostile", "register_as_hostile", "end_hostile"] * 4
    names += ["send_hostile_messages"] * 4
    result = simulate(FIRST_HOSTILE_SEED, [Step(name, number) for number, name in enumerate(names)])
    assert not result.failure, result.describe()


@pytest.mark.timeout(600)
def test_datacenters_agree_through_a_short_history() -> None:
    names = ["write_policy", "write_role", "write_token", "log_in", "write_entry", "change_intention", "watch_copies"]
    names += ["watch_with_token", "read_with_tokens", "separate_datacenters", "write_entry", "read_with_tokens"]
    names += [
        "end_faults_of_datacenter",
        "revoke_permissions",
        "rotate_root",
        "delete_entry",
        "try_bootstrap",
        "read_with_tokens",
    ]
    with pause_after_each_step():
        result = simulate(FIRST_FEDERATION_SEED + 5, [Step(name, number) for number, name in enumerate(names)])
    require_no_read_in_pauses()
    assert not result.failure, result.describe()
    assert result.counts.keys() >= set(names)


@pytest.mark.timeout(600)
def test_peered_clusters_agree_through_a_short_history() -> None:
    names = ["change_shared_instance", "change_exports", "attack_as_peer", "flood_as_peer", "restore_peered_cluster", "settle"]
    names += ["rotate_root_of_peer", "lose_leader_of_peer", "delete_peering"]
    with pause_after_each_step():
        result = simulate(FIRST_PEERING_SEED + 1, [Step(name, number) for number, name in enumerate(names)])
    require_no_read_in_pauses()
    assert not result.failure, result.describe()
    assert [situation for situation in Peers.situations if not result.checked[situation]] == []


@pytest.mark.long
@pytest.mark.timeout(600)
def test_new_agent_joins_after_forged_queries_and_the_repair_of_the_keys() -> None:
    names = ["send_hostile_messages", "change_keys_as_hostile", "change_keys_as_hostile", "restart", "settle"] * 3
    result = simulate(FIRST_HOSTILE_SEED, [Step(name, number) for number, name in enumerate(names)])
    assert not result.failure, result.describe()


@pytest.mark.long
@pytest.mark.timeout(600)
def test_revoked_management_token_stays_revoked_in_a_fleet() -> None:
    names = ["revoke_management_token", "lose_data_keep_id", "settle", "kill_all_servers"]
    result = simulate(FIRST_REVOCATION_SEED, [Step(name, number) for number, name in enumerate(names)])
    assert not result.failure, result.describe()
    assert result.counts["revoke_management_token"] == 1


@pytest.mark.long
@pytest.mark.timeout(600)
def test_server_that_cannot_apply_an_entry_returns_no_old_data_in_a_fleet() -> None:
    result = simulate(FIRST_UNAPPLIED_SEED, [Step("write_unappliable_entry", 0), Step("read_at_frozen_server", 1)])
    assert not result.failure, result.describe()
    assert result.counts["read_at_frozen_server"] == 1


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.timeout(600)
def test_planted_read_of_a_half_applied_state_is_found() -> None:
    with mock.patch.object(Applier, "finish_entry", mock.AsyncMock()):
        result = simulate(FIRST_HALF_APPLIED_SEED + 1, [Step("write_versions", 0)])
    assert "a half-applied state was read" in result.failure, result.describe()


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.timeout(600)
def test_planted_read_of_a_half_applied_catalog_is_found() -> None:
    with mock.patch("discovery.replication.applier.changes_only_keys", return_value=True):
        result = simulate(FIRST_HALF_APPLIED_SEED + 1, [Step("read_callers_during_failing_write", 0)])
    assert "a half-applied state was read" in result.failure, result.describe()


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.timeout(2400)
@pytest.mark.parametrize("bug", LATE_BUGS)
def test_seeds_of_ci_find_the_planted_delay(bug: str) -> None:
    with plant(bug):
        failed = next((result for result in map(simulate, CI_SEEDS) if result.failure), None)
    assert failed, "no seed finds it"
    assert "is late for" in failed.failure, failed.describe()


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("bug", [bug for bug in ALL_BUGS if bug not in LATE_BUGS | OUTAGE_BUGS | OUTDATED_BUGS])
def test_generated_histories_find_the_planted_bug(bug: str, cache: pytest.Cache) -> None:
    first = FIRST_FEDERATION_SEED if bug in FEDERATION_BUGS else FIRST_DISK_SEED if bug in DISK_BUGS else 0
    first = FIRST_PEERING_SEED if bug in PEERING_BUGS else first
    seeds = rank_seeds(range(first, first + 1000), NEEDS.get(bug, ""))[:100]
    last_seed = cache.get(f"planted-bugs/{bug}", None)
    seeds.sort(key=lambda seed: seed != last_seed)
    with plant(bug):
        failed = next((result for result in map(simulate, seeds) if result.failure), None)
    assert failed, f"{len(seeds)} seeds do not find it"
    cache.set(f"planted-bugs/{bug}", failed.seed)
    without_bug = simulate(failed.seed, failed.steps)
    assert not without_bug.failure, without_bug.describe()
