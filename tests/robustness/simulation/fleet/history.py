"""Generation, execution and reduction of histories. A history is a seed, which determines the fleet, and a list of steps."""

import contextlib
import gc
import math
import os
import random
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.virtual.event_loop import START_SECONDS

from .connections import Style
from .faults.commands import Commands, Recovery
from .faults.disks import Disks
from .faults.hostile_members import Hostile
from .faults.links_and_processes import Faults
from .faults.long_work import LongWork
from .faults.operators import Operators
from .faults.outages import Outages
from .faults.power import Power
from .faults.unapplied import Unapplied
from .federation.copies import Copies
from .federation.datacenters import Datacenters, Federation
from .federation.peers import PeeredFleet, PeerOperators, Peers
from .federation.permissions import Permissions
from .fleet import Fleet, Part
from .invariants.current_answers import CurrentAnswers
from .invariants.half_applied import HalfApplied
from .invariants.live_instances import LiveInstances
from .invariants.snapshots import Snapshots
from .options import Options
from .steps import KINDS, Kind
from .workloads.catalog import Catalog
from .workloads.clients import Clients
from .workloads.deadlines import Deadlines
from .workloads.etcd import Etcd
from .workloads.exclusive_names import ExclusiveNames
from .workloads.keys import Keys
from .workloads.management import Management
from .workloads.ranges import Ranges
from .workloads.recorders import Recorders
from .workloads.services import Services
from .workloads.sessions import Sessions
from .workloads.tokens import Tokens
from .workloads.virtual_ips import VirtualIps
from .workloads.watchers import Watchers

_CONDITIONS: Final = (Disks, Power, Snapshots, Commands, Ranges, LongWork)
"""Parts that mostly add faults or change the fleet."""
_WORKLOADS: Final = (Keys, Clients, Tokens, Services, Watchers, Recorders, Options, Sessions, Catalog, Etcd)
PARTS: Final = (Operators, Faults, *_CONDITIONS, *_WORKLOADS)
_FULL_SEED_DISTANCE: Final = 11
"""The multiples of this number have all `PARTS`. It shares no factor with the divisors that decide other properties of a seed."""
FEDERATION_PARTS: Final = (Datacenters, Faults, Copies, Permissions)
FIRST_FEDERATION_SEED: Final = 1_000_000
"""The fleets from this seed to `FIRST_MESH_SEED` have three datacenters."""
MESH_PARTS: Final = (Operators, Faults, VirtualIps)
FIRST_MESH_SEED: Final = 2_000_000
"""The fleets from this seed to `FIRST_HOSTILE_SEED` have one datacenter, and services of the mesh."""
HOSTILE_PARTS: Final = (Operators, Faults, Hostile)
FIRST_HOSTILE_SEED: Final = 3_000_000
"""The fleets from this seed to `FIRST_UNAPPLIED_SEED` have one datacenter, and hostile members."""
UNAPPLIED_PARTS: Final = (Operators, Faults, Keys, Unapplied)
FIRST_UNAPPLIED_SEED: Final = 4_000_000
"""The fleets from this seed to `FIRST_REVOCATION_SEED` have one datacenter, and entries that one server cannot apply."""
REVOCATION_PARTS: Final = (Operators, Faults, Management)
FIRST_REVOCATION_SEED: Final = 5_000_000
"""The fleets from this seed to `FIRST_RECOVERY_SEED` have one datacenter, and revoke the configured management token."""
RECOVERY_PARTS: Final = (Operators, Faults, Power, Snapshots, Commands, Recovery, Keys, Clients)
FIRST_RECOVERY_SEED: Final = 6_000_000
"""The fleets from this seed to `FIRST_DISK_SEED` have one datacenter without a range, and lose their majority for good."""
DISK_PARTS: Final = (Operators, Disks, Keys)
FIRST_DISK_SEED: Final = 7_000_000
"""The fleets from this seed to `FIRST_HALF_APPLIED_SEED` have faults of disks only.

Some checks apply only while a bad disk is the only fault, which is rare in the other fleets.
"""
FIRST_HALF_APPLIED_SEED: Final = 8_000_000
"""The fleets from this seed to `FIRST_PEERING_SEED` have all `PARTS`, and pause after every step of a log entry."""
PEERING_PARTS: Final = (PeerOperators, Faults, Peers)
FIRST_PEERING_SEED: Final = 9_000_000
"""The fleets from this seed to `FIRST_OUTAGE_SEED` are two peered clusters."""
OUTAGE_PARTS: Final = (Operators, Faults, Outages, CurrentAnswers)
FIRST_OUTAGE_SEED: Final = 10_000_000
"""The fleets from this seed to `FIRST_EXCLUSIVE_SEED` have one datacenter, and long outages of discovery itself."""
EXCLUSIVE_PARTS: Final = (Operators, Faults, Snapshots, ExclusiveNames)
FIRST_EXCLUSIVE_SEED: Final = 11_000_000
"""The fleets of this seed and all later ones have one datacenter, and services with exclusive names."""
SCENARIO_WEIGHTS: Final = {
    0: 60,
    FIRST_FEDERATION_SEED: 14,
    FIRST_MESH_SEED: 6,
    FIRST_HOSTILE_SEED: 1,
    FIRST_UNAPPLIED_SEED: 2,
    FIRST_REVOCATION_SEED: 1,
    FIRST_RECOVERY_SEED: 2,
    FIRST_DISK_SEED: 2,
    FIRST_HALF_APPLIED_SEED: 2,
    FIRST_PEERING_SEED: 6,
    FIRST_OUTAGE_SEED: 8,
    FIRST_EXCLUSIVE_SEED: 3,
}
"""Relative number of seeds in a run of all scenarios, by the scenario's first seed."""
CI_SEEDS: Final = (8814, 15428, 17282, 4798)
"""Seeds that each run of the suite has. `test_ci_seeds.py` adds further histories for the `situations` that these miss."""
_CALM_OPERATIONS: Final = 6
"""Number of operations after the start and each `settle`, before the next fault."""
_SERVICE_ROUNDS, _SERVICE_ROUND_OPERATIONS = 6, 12
"""Rounds without faults, each with a `settle` at its end, with which a short seed of `Services` begins."""
_FIRST_FAULTS: Final = (({Ranges, Tokens}, "pause_server_of_range_leader"), ({Disks}, "lose_disk_in_bare_majority"))
"""First fault of a short seed with these parts. Dense random faults hardly ever produce these situations."""
_WAITS: Final = ("wait_for_deadlines", "stay_calm")
"""Steps that have fixed places in a generated history."""
_SLOW_STEPS: Final = {
    **dict.fromkeys(("settle", "remove_failed_agent", "change_case_of_name", "restore_backup", "lose_machine", "leave"), 1),
    **dict.fromkeys(("fall_behind", "cut_off_holder", "change_leader_in_lock_delay", "ask_isolated_client"), 1),
    **dict.fromkeys(("fail_power_everywhere", "depose_writing_leader", "check_availability", "drain_server"), 2),
}
"""How often a short seed may draw the steps that wait for long. The cost of a seed follows its simulated time."""
_YOUNG_OBJECTS: Final = 50_000
"""Number of new objects that starts a garbage collection. A real agent also raises it from 700."""
_STYLES: Final = (Style.REUSING, Style.REUSING, Style.SINGLE, Style.REUSING, Style.OLD, Style.REUSING, Style.SINGLE)
_PAUSES_SECONDS: Final = (0, 0, 0, 0.001, 0.003, 0.01, 0.05, 0.05, 0.2, 0.2, 0.5, 1, 2.5)
_MEMORY_DIRECTORY: Final = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
"""Place for the data directories. On a disk, fsync would take most of the time."""


class Length(NamedTuple):
    """Least numbers of steps that apply in a generated history."""

    operations: int
    faults: int


class Step(NamedTuple):
    name: str
    seed: int

    def __str__(self) -> str:
        return f"{self.name}:{self.seed}"


def parse_steps(text: str) -> list[Step]:
    return [Step(name, int(seed)) for name, seed in (word.split(":") for word in text.split())]


@dataclass
class Result:
    """`steps` are those that have begun, and `counts` those that have applied. `place` is the line that has raised `failure`."""

    seed: int
    steps: list[Step] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    checked: Counter[str] = field(default_factory=Counter)
    """How often the checks have met each of the `situations` of the parts."""
    seconds: float = 0.0
    trace: list[str] = field(default_factory=list)
    failure: str = ""
    place: str = ""

    def describe(self) -> str:
        command = f"scripts/dev/simulate --seed {self.seed} --replay '{' '.join(map(str, self.steps))}'"
        return "\n".join(
            [
                f"seed {self.seed} fails in {self.place}",
                *(line[:300] for line in self.trace[-80:]),
                self.failure[:6000],
                f"Repeat: {command}",
            ]
        )


def count_faults(counts: Counter[str]) -> int:
    return sum(count for name, count in counts.items() if KINDS[name].is_fault)


def is_short(seed: int) -> bool:
    """Return whether a seed draws only a few of the `PARTS`, and a short history."""
    return seed < FIRST_FEDERATION_SEED and seed % _FULL_SEED_DISTANCE != 0


def find_length(seed: int) -> Length:
    if seed >= FIRST_EXCLUSIVE_SEED:
        return Length(60, 20)
    if seed >= FIRST_OUTAGE_SEED:
        return Length(6, 10)
    if seed >= FIRST_PEERING_SEED:
        return Length(40, 8)
    if not is_short(seed):
        return Length(100, 5)
    # `Services` has no clients in the background, and its checks need several steps on one instance.
    return Length(100 if Services in list_parts(seed) else 24, 40)


def list_parts(seed: int) -> tuple[type[Part], ...]:
    parts: tuple[type[Part], ...] = (*_choose_parts(seed), Deadlines)
    # `LiveInstances` models one cluster whose members are honest.
    return parts if {Datacenters, Peers, Hostile} & set(parts) else (*parts, LiveInstances)


def _choose_parts(seed: int) -> tuple[type[Part], ...]:
    if seed >= FIRST_EXCLUSIVE_SEED:
        return EXCLUSIVE_PARTS
    if seed >= FIRST_OUTAGE_SEED:
        return (*OUTAGE_PARTS, Sessions) if seed % 4 == 3 else OUTAGE_PARTS
    if seed >= FIRST_PEERING_SEED:
        return PEERING_PARTS
    if seed >= FIRST_HALF_APPLIED_SEED:
        return (*_choose_parts(seed % 3 * _FULL_SEED_DISTANCE), HalfApplied)
    if seed >= FIRST_DISK_SEED:
        return DISK_PARTS
    if seed >= FIRST_RECOVERY_SEED:
        return (*RECOVERY_PARTS, Etcd) if seed % 3 else RECOVERY_PARTS
    if seed >= FIRST_REVOCATION_SEED:
        return REVOCATION_PARTS
    if seed >= FIRST_UNAPPLIED_SEED:
        return UNAPPLIED_PARTS
    if seed >= FIRST_HOSTILE_SEED:
        return HOSTILE_PARTS
    if seed >= FIRST_FEDERATION_SEED:
        return FEDERATION_PARTS if seed < FIRST_MESH_SEED else MESH_PARTS
    if not is_short(seed):
        # With etcd's API, autopilot removes no dead servers. So every third fleet runs without it.
        return tuple(part for part in PARTS if part is not Etcd or seed % 3)
    rng = random.Random(f"parts {seed}")
    drawn = {Operators, Faults, *rng.sample(_CONDITIONS, rng.randint(1, 2)), *rng.sample(_WORKLOADS, rng.randint(1, 2))}
    return tuple(part for part in PARTS if part in drawn or (part is Watchers and drawn & {Services, Options}))


def list_situations(seed: int) -> list[str]:
    return [situation for part in list_parts(seed) for situation in part.situations]


def list_kinds(seed: int) -> dict[str, Kind]:
    parts = [part.__name__ for part in list_parts(seed)]
    return {name: kind for name, kind in sorted(KINDS.items()) if kind.part in parts or name == "settle"}


def _generate(seed: int, counts: Counter[str]) -> Iterator[Step]:
    """Yield steps until `counts` has enough operations and faults.

    Each seed favours some parts and steps, and nearly omits others. That reaches more states than one mix for all seeds
    (Groce et al., "Swarm Testing", 2012). Faults follow each other faster than their excuses end, so a history also has a period
    without them at its start, often another at its end, and a few operations follow each `settle`.
    """
    rng, length = random.Random(f"steps {seed}"), find_length(seed)
    of_parts = {part.__name__: rng.choice([0.3, 1, 3]) for part in list_parts(seed) if part is not LiveInstances}
    kinds = {name: kind for name, kind in list_kinds(seed).items() if kind.weight}
    weights = {name: kind.weight * of_parts.get(kind.part, 1) * rng.choice([0.1, 1, 1, 3]) for name, kind in kinds.items()}
    weights["settle"] = sum(weights.values()) * rng.choice([0.003, 0.01, 0.03] if is_short(seed) else [0.01, 0.03, 0.1])

    def draw(names: list[str]) -> Step:
        names = [name for name in names if not is_short(seed) or counts[name] < _SLOW_STEPS.get(name, math.inf)]
        return Step(rng.choices(names, [weights[name] for name in names])[0], rng.randrange(1000))

    faults = [name for name in kinds if kinds[name].is_fault]
    operations = [name for name in kinds if name not in (*faults, "settle", *_WAITS)]
    yield draw(["wait_for_deadlines"])
    if is_short(seed) and Services in list_parts(seed):
        # This part compares lookups with its model in `settle`. Among dense faults, a wrong answer seldom lasts until then.
        own = [name for name in operations if kinds[name].part == Services.__name__]
        for number in range(_SERVICE_ROUNDS):
            yield from (draw(own) for _ in range(_SERVICE_ROUND_OPERATIONS))
            yield Step("settle", number)
    if first := next((name for parts, name in _FIRST_FAULTS if is_short(seed) and parts <= set(list_parts(seed))), None):
        yield from (Step(first, seed), Step("settle", 0))
    elif rng.random() < 0.3:
        # It needs a sound fleet, which some operations disturb.
        yield draw(["lose_machine"])
    yield from (draw(operations) for _ in range(_CALM_OPERATIONS))
    while (missing := length.operations + count_faults(counts) - counts.total()) > 0 or count_faults(counts) < length.faults:
        if is_short(seed) or seed >= FIRST_OUTAGE_SEED:
            # Both kinds last until the end, whatever their weights are.
            is_operation = rng.random() * (max(0, missing) + max(1, length.faults - count_faults(counts))) < missing
            step = draw([*operations, "settle"] if is_operation else faults)
        else:
            step = draw([*operations, *faults, "settle"] if missing > 0 else faults)
        yield step
        if step.name == "settle":
            yield from (draw(operations) for _ in range(_CALM_OPERATIONS))
    if seed % 5 in (2, 4):
        yield draw(["wait_for_deadlines"])
        if is_short(seed):
            yield draw(["stay_calm"])


@cache
def _predict(seed: int) -> Counter[str]:
    """Return the names of the parts of a seed and the counts of its steps, as if each step applied."""
    counts = Counter[str]()
    for step in _generate(seed, counts):
        counts[step.name] += 1
    fleet = ["long"] * (not is_short(seed))
    return counts + Counter([*fleet, *(part.__name__ for part in list_parts(seed))])


def mix_scenarios(offset: int, count: int) -> list[int]:
    """Return `count` seeds in the proportions of `SCENARIO_WEIGHTS`, starting `offset` seeds into each scenario.

    The list begins with one seed of each scenario, so that a run that ends early still has them all.
    """
    ranked = ((number / weight, first + offset + number) for first, weight in SCENARIO_WEIGHTS.items() for number in range(count))
    return [seed for _, seed in sorted(ranked)[:count]]


def rank_seeds(seeds: Iterable[int], needs: str) -> list[int]:
    """Return the seeds that have all `needs`, the most promising first. Short seeds come before long ones.

    `needs` has names of parts and of steps, and perhaps `long`, separated by spaces.
    """
    scores = {seed: math.prod(_predict(seed)[name] for name in needs.split()) for seed in seeds}
    return sorted(filter(scores.get, scores), key=lambda seed: (not is_short(seed), -scores[seed]))


@contextlib.contextmanager
def _collecting_rarely() -> Iterator[None]:
    thresholds = gc.get_threshold()
    gc.set_threshold(_YOUNG_OBJECTS)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


def simulate(seed: int, steps: Iterable[Step] | None = None, directory: Path | None = None) -> Result:
    """Run the given steps or generated ones, and then `settle`. With a `directory`, the logs and data remain there."""
    result = Result(seed)
    try:
        with (
            _collecting_rarely(),
            tempfile.TemporaryDirectory(dir=_MEMORY_DIRECTORY) as temporary,
            run_virtual_agents(seed) as back_end,
        ):
            parts = list_parts(seed)
            create_fleet = Federation if Datacenters in parts else PeeredFleet if Peers in parts else Fleet
            fleet = create_fleet(directory or Path(temporary), back_end, random.Random(f"fleet {seed}"))
            # Only with four servers can the three replicas of a range move.
            fleet.has_range = Ranges in parts and (is_short(seed) or seed % 2 == 0 or fleet.sizes["dc1"] == 4)
            result.trace, result.checked = fleet.trace, fleet.checked
            fleet.style = _STYLES[seed % len(_STYLES)]
            fleet.parts = [part(fleet) for part in parts]
            with fleet.running():
                try:
                    _run(fleet, _generate(seed, result.counts) if steps is None else steps, result)
                finally:
                    result.seconds = fleet.now() - START_SECONDS
    except Exception as error:
        frame = [each for each in traceback.extract_tb(error.__traceback__) if "simulation/fleet" in each.filename][-1]
        result.place = f"{frame.name} ({Path(frame.filename).name}:{frame.lineno})"
        result.failure = str(error) if isinstance(error, AssertionError) else traceback.format_exc()
    return result


def _run(fleet: Fleet, steps: Iterable[Step], result: Result) -> None:
    parts, operators = {kind.__name__: part for part in fleet.parts for kind in type(part).__mro__}, fleet.find_part(Operators)
    with fleet.searching_logs():
        operators.wait_until_healthy()
        for part in fleet.parts:
            part.prepare()
        operators.settle()
    # The first start of the agents is no fault.
    fleet.excused_until = fleet.now()
    for step in steps:
        result.steps.append(step)
        fleet.note(f"--- {step}")
        kind, rng = KINDS[step.name], random.Random(str(step))
        pause_seconds = rng.choice(_PAUSES_SECONDS) if rng.random() < (0.995 if is_short(result.seed) else 0.98) else 20
        with fleet.searching_logs():
            has_applied = kind.action(parts[kind.part], rng) is not False
            result.counts[step.name] += has_applied
            for part in fleet.parts:
                part.after_step()
            fleet.sleep(pause_seconds * has_applied)
    fleet.note("--- end")
    with fleet.searching_logs():
        operators.settle()


def reduce(failed: Result, seconds: float) -> Result:
    """Return the shortest history found within real `seconds` that fails at the same place (Zeller's delta debugging)."""
    deadline, size = time.monotonic() + seconds, len(failed.steps)

    def try_steps(steps: list[Step]) -> bool:
        nonlocal failed
        if time.monotonic() > deadline or len(steps) == len(failed.steps):
            return False
        result = simulate(failed.seed, steps)
        failed = result if result.place == failed.place else failed
        return failed is result

    for part in list_parts(failed.seed):
        try_steps([step for step in failed.steps if KINDS[step.name].part != part.__name__])
    while size > 1:
        size, start = (min(size, len(failed.steps)) + 1) // 2, 0
        while start < len(failed.steps):
            start += 0 if try_steps(failed.steps[:start] + failed.steps[start + size :]) else size
    return failed
