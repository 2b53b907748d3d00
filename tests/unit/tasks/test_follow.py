"""The loop that follows a blocking query, on virtual time. The expected pauses are those that `Pacing` describes."""

import asyncio
import gc
import weakref
from contextlib import suppress
from itertools import pairwise
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.acl.identity import TokenUnknown, is_refusal
from discovery.base.errors import DiscoveryError, NoLeader
from discovery.tasks import Pacing, follow
from tests.unit.local.helpers import now, simulate

ROUNDING = 1e-6
Outcome = int | type[NoLeader] | type[TokenUnknown]
"""Index of a reply, a failure or a rejection."""


class Read(NamedTuple):
    """Call with the index `waited_for`, and the seconds between its end and the next call."""

    waited_for: int
    seconds: float
    outcome: Outcome
    pause: float


SCRIPTS = st.lists(
    st.tuples(st.sampled_from([0.0, 0.0, 0.03, 0.7, 60.0]), st.integers(0, 3) | st.sampled_from([NoLeader, TokenUnknown])),
    min_size=1,
    max_size=30,
)
PACINGS = st.builds(
    Pacing,
    max_retry_seconds=st.sampled_from([0.1, 1.0, 60.0]),
    first_retry_seconds=st.sampled_from([0.25, 5.0]),
    refusal_seconds=st.sampled_from([15.0, 200.0]),
    unchanged_seconds=st.sampled_from([0.05, 1.0]),
    keeps_index=st.booleans(),
)


def play(script: list[tuple[float, Outcome]], pacing: Pacing, index: int = 0) -> list[Read]:
    """Follow a server that needs the given seconds for each outcome. Check that each error is reported with its pause."""
    calls: list[tuple[int, float]] = []
    reported: list[tuple[type, float]] = []

    async def read(index: int) -> int | None:
        calls.append((index, now()))
        if len(calls) > len(script):
            return None
        seconds, outcome = script[len(calls) - 1]
        await asyncio.sleep(seconds)
        if isinstance(outcome, int):
            return outcome
        raise outcome()

    simulate(follow(read, pacing, lambda error, pause: reported.append((type(error), pause)), index=index, is_refusal=is_refusal))
    reads = [
        Read(waited_for, seconds, outcome, following - start - seconds)
        for ((waited_for, start), (_, following)), (seconds, outcome) in zip(pairwise(calls), script, strict=True)
    ]
    assert reported == [(each.outcome, pytest.approx(each.pause, abs=0.01)) for each in reads if isinstance(each.outcome, type)]
    return reads


@given(SCRIPTS, PACINGS, st.integers(0, 3))
def test_follow_waits_for_the_last_index_unless_the_read_failed(
    script: list[tuple[float, Outcome]], pacing: Pacing, index: int
) -> None:
    reads = play(script, pacing, index)
    assert reads[0].waited_for == index
    for read, following in pairwise(reads):
        after_error = read.waited_for if pacing.keeps_index else 0
        assert following.waited_for == ((read.outcome or 1) if isinstance(read.outcome, int) else after_error)


@given(SCRIPTS, PACINGS)
def test_follow_pauses_only_after_repeated_early_unchanged_replies(script: list[tuple[float, Outcome]], pacing: Pacing) -> None:
    early_count = 0
    for read in play(script, pacing):
        is_early = (read.outcome or 1) == read.waited_for and read.seconds < pacing.unchanged_seconds
        early_count = early_count + 1 if is_early else 0
        if isinstance(read.outcome, int):
            assert read.pause == pytest.approx(pacing.unchanged_seconds - read.seconds if early_count > 1 else 0, abs=ROUNDING)


@given(SCRIPTS, PACINGS)
def test_follow_doubles_the_pause_after_errors_up_to_its_limit(script: list[tuple[float, Outcome]], pacing: Pacing) -> None:
    failures = 0
    for read in play(script, pacing):
        if isinstance(read.outcome, int):
            failures = 0
            continue
        growing = min(pacing.first_retry_seconds * 2**failures, pacing.max_retry_seconds)
        longest = pacing.refusal_seconds if read.outcome is TokenUnknown else growing
        assert longest / 2 - ROUNDING <= read.pause <= longest + ROUNDING
        failures += 1


@pytest.mark.parametrize("error", [NoLeader, TokenUnknown])
def test_follow_spreads_its_retries_during_a_long_outage(error: Outcome) -> None:
    pauses = [read.pause for read in play([(0.0, error)] * 1100, Pacing(max_retry_seconds=30.0))[10:]]
    assert 15 - ROUNDING <= min(pauses) < 20
    assert 25 < max(pauses) <= 30 + ROUNDING


@pytest.mark.parametrize(("error", "has_handler"), [(TokenUnknown, True), (KeyError, True), (NoLeader, False)])
def test_follow_ends_with_an_error_that_it_must_not_repeat(error: type[Exception], has_handler: bool) -> None:
    async def read(_index: int) -> int:
        raise error

    def fail(error: DiscoveryError, _seconds: float) -> None:
        raise AssertionError(f"the read would be repeated after {error!r}")

    with pytest.raises(error):
        simulate(follow(read, Pacing(), fail if has_handler else None, is_fatal=is_refusal))


def test_follow_leaves_no_error_in_a_reference_cycle() -> None:
    errors: weakref.WeakSet[DiscoveryError] = weakref.WeakSet()

    async def read(_index: int) -> int:
        raise NoLeader

    async def count_errors() -> int:
        with suppress(TimeoutError):
            async with asyncio.timeout(10):
                await follow(read, Pacing(), lambda error, _: errors.add(error))
        return len(errors)

    gc.disable()
    try:
        assert simulate(count_errors()) == 0
    finally:
        gc.enable()
