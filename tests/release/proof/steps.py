"""The steps of the release checks, and of the exhaustive weekly run. `scripts/prove --list` shows estimated and actual minutes.

The release checks avoid running the same inputs on the same code. Their seeds come from the version, and a step is shorter if
its code is unchanged since the previous release. Fixed repetitions and tests of the tests are left to the exhaustive run.

An interruption loses the current step, so split any step that takes more than 20 minutes, unless its parts share a build.
"""

import re
import subprocess
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from tests.release import PREVIOUS_COMMIT
from tests.robustness.fuzz.target import TARGETS

from .runner import Step

SETUP: Final = ".ci/run"
_ROOT: Final = Path(__file__).parents[3]
VERSION: Final = re.findall(r'__version__ = "(\d+\.\d+\.\d+)', (_ROOT / "src/discovery/__init__.py").read_text())[0]
RELEASES: Final = re.findall(r"(?m)^## (\d+\.\d+\.\d+)", (_ROOT / "CHANGELOG.md").read_text())
_TWIN_SHARES: Final = 10
_FUZZ_SECONDS: Final = 2400
"""CPU time for all fuzz targets together in the release checks."""
_UNCHANGED_FUZZ_SECONDS: Final = 30
_RANGES: Final = ".venv/bin/python -m tests.features.ranges"


@dataclass(frozen=True)
class _Group:
    """Long tests below `paths`, except those in an earlier group."""

    name: str
    paths: list[str]
    minutes: float
    """Duration in the release checks."""
    exhaustive_shares: int = 1
    """Number of steps of about 20 minutes that the exhaustive run needs."""
    is_parallel: bool = True
    is_background: bool = False


_GROUPS: Final = (
    # These suites have fixed deadlines, such as 20 ms for a write and a read, so nothing may run alongside them.
    _Group(
        "suites",
        ["tests/compatibility/consul_clients/test_go_client.py", "tests/compatibility/consul_clients/test_py_consul_suite.py"],
        10,
        is_parallel=False,
    ),
    # The emulated machine uses one core. The packaging tests share one build in one process, and use the other.
    _Group("machine", ["tests/release/packaging/test_debian_machine.py"], 26, exhaustive_shares=3, is_background=True),
    _Group("release", ["tests/release/packaging", "tests/compatibility/upgrade"], 30),
    _Group("pages", ["tests/release/docs"], 11),
    _Group("compatibility", ["tests/compatibility", "tests/features/migration", "tests/agents/python_client"], 8),
    _Group("agents", ["tests/agents"], 16, exhaustive_shares=6),
    _Group("features", ["tests/features"], 7, exhaustive_shares=3),
    _Group("fleets", ["tests/robustness/simulation/fleet/test_fleets.py"], 2, exhaustive_shares=8),
    _Group("rest", ["tests"], 5, exhaustive_shares=3),
)


def derive_seed(text: str) -> int:
    """Return a first seed above those of the fixed tests. The next 100,000 seeds still select the same fleet scenario."""
    return 100_000 + zlib.crc32(text.encode()) % 800_000


@cache
def has_changed(*paths: str) -> bool:
    """Return whether any of these paths differs from the previous release, or the clone does not have that release."""
    command = ["git", "diff", "--quiet", PREVIOUS_COMMIT, "--", *paths]
    return subprocess.run(command, cwd=_ROOT, stderr=subprocess.DEVNULL, check=False).returncode != 0


def _list_long_tests(marks: str, *options: str, is_exhaustive: bool) -> Iterator[Step]:
    earlier: list[str] = []
    for group in _GROUPS:
        ignored = [f"--ignore={old}" for old in earlier if any(old.startswith(f"{path}/") for path in group.paths)]
        earlier += group.paths
        selection = ["--marked" if group.is_parallel else "-m", marks, *group.paths, *ignored]
        command = " ".join(["scripts/test", *selection, f"--junitxml=build/junit-long-{group.name}.xml", *options])
        shares = group.exhaustive_shares if is_exhaustive else 1
        if shares == 1:
            yield Step(f"long-{group.name}", group.minutes, command, is_background=group.is_background)
        else:
            for share in range(1, shares + 1):
                yield Step(f"long-{group.name}-{share}", 20, f"{command} --share={share}/{shares}")


def _list_fuzzed_files(target: str) -> list[str]:
    """Return the file of a fuzz target, and the modules and packages that it imports from the agent."""
    file = f"tests/robustness/fuzz/targets/{target}.py"
    modules = re.findall(r"(?m)^from (discovery[\w.]*) import", (_ROOT / file).read_text())
    return [file, *(f"src/{module.replace('.', '/')}{suffix}" for module in modules for suffix in ("", ".py"))]


def _divide_fuzz_seconds() -> dict[str, int]:
    changed = [target for target in TARGETS if has_changed(*_list_fuzzed_files(target))]
    rest = _FUZZ_SECONDS - _UNCHANGED_FUZZ_SECONDS * (len(TARGETS) - len(changed))
    return {target: min(600, rest // len(changed)) if target in changed else _UNCHANGED_FUZZ_SECONDS for target in TARGETS}


def _list_fuzz_steps(seconds: dict[str, int], count: int) -> Iterator[Step]:
    for part in range(count):
        targets = sorted(TARGETS[part::count], key=seconds.__getitem__, reverse=True)
        arguments = " ".join(f"{target} {seconds[target]}" for target in targets)
        minutes = sum(seconds[target] for target in targets) / 60 / 2
        yield Step(f"fuzz-{part + 1}", minutes, f"echo {arguments} | xargs -n 2 -P 2 scripts/dev/fuzz")


def _simulate_fleets(seed: int, count: int, minutes: int) -> Iterator[Step]:
    for part in range(count):
        command = f"scripts/dev/simulate --all-scenarios --seed {seed + 1000 * part} --seeds 1000 --minutes {minutes} --jobs 2"
        yield Step(f"simulate-{part + 1}", minutes + 1, command)


def _run_in_virtual_time(name: str, seed: int) -> Step:
    return Step(name, 4, f"CLUSTER_SEEDS={seed} scripts/test --marked 'not long' -k seed{seed}")


def _compare_with_previous_release(name: str, minutes: float, options: str) -> Step:
    command = f"scripts/bench {name} --commit {PREVIOUS_COMMIT} {options}"
    return Step(f"bench-{name}", minutes, command, remark="compare the figures in its log")


def list_release_steps(version: str = VERSION, releases: Iterable[str] = RELEASES) -> Iterator[Step]:
    """Yield the checks for the release `X.Y.Z`, which take about 3 hours on two cores, and 2 more for the soak test."""
    seed = derive_seed(version)
    twins = f"--twins={len({*releases, version}) % _TWIN_SHARES + 1}/{_TWIN_SHARES}"
    yield Step("ci", 30, ".ci/run", needs_setup=False)
    yield from _list_long_tests("'long and not exhaustive'", twins, is_exhaustive=False)
    yield Step("previous-pages", 15, "scripts/support/test-previous-pages")
    yield _compare_with_previous_release("varied_load", 3, "--rounds 3 --shrink 10 --seconds 1")
    yield _compare_with_previous_release("client_agent", 2, "--rounds 3")
    yield _compare_with_previous_release("everyday", 4, "--rounds 2")
    scale = 3 if has_changed("src/discovery/features/ranges", "tests/features/ranges") else 1
    yield Step("ranges-faults", scale, f"{_RANGES}.faults --seed {seed} --seeds {scale} --seconds 45")
    yield _run_in_virtual_time("virtual-seed", seed)
    yield from _simulate_fleets(seed, 2, 12)
    yield Step("raft-simulation", 2, f"scripts/dev/simulate raft --seed {seed} --seeds 300 --jobs 2")
    yield Step("ranges-simulation", scale, f"{_RANGES}.simulation --seed {seed} --seeds {300 * scale} --jobs 2")
    yield from _list_fuzz_steps(_divide_fuzz_seconds(), 2)
    # It judges answers by their age in real time, so nothing may run alongside it.
    yield Step("soak", 130, f"scripts/dev/soak 120 --seed {seed}")


def list_exhaustive_steps(label: str) -> Iterator[Step]:
    """Yield the steps of the exhaustive run. `label` selects the seeds."""
    seed = derive_seed(label)
    yield Step("ci", 30, ".ci/run", needs_setup=False)
    yield from _list_long_tests("long", is_exhaustive=True)
    for part in range(4):
        yield _run_in_virtual_time(f"virtual-seed-{part + 1}", seed + part)
    yield from _simulate_fleets(seed, 4, 15)
    for part in range(2):
        yield Step(f"ranges-simulation-{part + 1}", 15, f"{_RANGES}.simulation --seed {seed + 5000 * part} --seeds 5000 --jobs 2")
        yield Step(f"ranges-faults-{part + 1}", 15, f"{_RANGES}.faults --seed {seed + 10 * part} --seeds 10 --seconds 60")
    yield from _list_fuzz_steps(dict.fromkeys(TARGETS, 600), 8)
    for name in ("varied_load", "watchers", "client_agent"):
        yield _compare_with_previous_release(name, 15, "--rounds 3")
    yield Step("soak", 65, "scripts/dev/soak")
