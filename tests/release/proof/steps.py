"""The steps that prove a release. Their minutes are estimates; `scripts/prove --list` shows the actual ones beside them.

An interruption loses the current step, so divide one that takes more than 20 minutes. Only `ci` and `soak` cannot be divided.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from tests.release import PREVIOUS_COMMIT
from tests.robustness.fuzz.target import TARGETS

from .runner import Step

SETUP: Final = ".ci/run"


@dataclass(frozen=True)
class _Group:
    """Long tests below `paths`, without those that an earlier group has."""

    name: str
    paths: list[str]
    minutes: float
    """Duration of each share."""
    shares: int = 1
    is_parallel: bool = True


_GROUPS: Final = (
    # `scripts/test` explains why these run alone.
    _Group(
        "suites",
        ["tests/compatibility/consul_clients/test_go_client.py", "tests/compatibility/consul_clients/test_py_consul_suite.py"],
        10,
        is_parallel=False,
    ),
    _Group("upgrade", ["tests/compatibility/upgrade"], 10),
    _Group("machine", ["tests/release/packaging/test_debian_machine.py"], 20, shares=3),
    _Group("arm", ["tests/release/packaging/test_arm.py"], 5),
    # Each further step with files of this directory builds the release again.
    _Group(
        "operations", ["tests/release/packaging/helm/test_operations.py", "tests/release/packaging/helm/test_reinstall.py"], 20
    ),
    _Group(
        "chart",
        [
            "tests/release/packaging/helm/test_kubernetes_page.py",
            "tests/release/packaging/helm/test_chart_options.py",
            "tests/release/packaging/helm/test_chart_sync.py",
        ],
        20,
    ),
    _Group("release", ["tests/release/packaging"], 20),
    _Group("pages", ["tests/release/docs"], 20),
    _Group(
        "programs", ["tests/compatibility/consul_clients", "tests/compatibility/integrations", "tests/agents/python_client"], 15
    ),
    _Group(
        "consul",
        [
            "tests/compatibility/mixed_with_consul",
            "tests/compatibility/differential",
            "tests/compatibility/conformance",
            "tests/features/migration/real_clusters",
        ],
        15,
    ),
    _Group("security", ["tests/agents/security", "tests/features/mesh/security"], 15, shares=2),
    _Group("agents", ["tests/agents", "tests/framework", "tests/robustness/nemesis", "tests/robustness/soak"], 15, shares=4),
    _Group("etcd", ["tests/features/etcd"], 15),
    _Group("mesh", ["tests/features/mesh", "tests/features/peering"], 15),
    _Group("ranges", ["tests/features/ranges"], 15),
    _Group("features", ["tests/features"], 15),
    _Group("fleets", ["tests/robustness/simulation/fleet/test_fleets.py"], 15, shares=8),
    _Group("raft", ["tests/robustness/simulation", "tests/unit/storage"], 20),
    _Group("rest", ["tests"], 15),
)


def _list_long_tests() -> Iterator[Step]:
    earlier: list[str] = []
    for group in _GROUPS:
        ignored = [f"--ignore={old}" for old in earlier if any(old.startswith(f"{path}/") for path in group.paths)]
        earlier += group.paths
        command = " ".join(["scripts/test", "--marked" if group.is_parallel else "-m", "long", *group.paths, *ignored])
        if group.shares == 1:
            yield Step(f"long-{group.name}", group.minutes, command)
        else:
            for share in range(1, group.shares + 1):
                yield Step(f"long-{group.name}-{share}", group.minutes, f"{command} --share={share}/{group.shares}")


def _list_steps() -> Iterator[Step]:
    yield Step("ci", 35, ".ci/run", needs_setup=False)
    yield from _list_long_tests()
    for seed in range(1, 5):  # `ci` has run seed 0.
        yield Step(f"virtual-seed-{seed}", 15, f"CLUSTER_SEEDS={seed} scripts/test --marked 'not long' -k seed{seed}")
    yield Step("newest-python", 8, "scripts/support/test-newest-python")
    for part in range(4):
        yield Step(
            f"simulate-{part + 1}", 18, f"scripts/dev/simulate --seed {100 + 1000 * part} --seeds 1000 --minutes 15 --jobs 2"
        )
    ranges = ".venv/bin/python -m tests.features.ranges"
    for part in range(2):
        yield Step(f"ranges-simulation-{part + 1}", 15, f"{ranges}.simulation --seed {5000 * part} --seeds 5000 --jobs 2")
    for part in range(2):
        yield Step(f"ranges-faults-{part + 1}", 15, f"{ranges}.faults --seed {10 * part} --seeds 10 --seconds 60")
    yield Step("soak", 65, "scripts/dev/soak")
    for part, first in enumerate(range(0, len(TARGETS), 2)):
        yield Step(f"fuzz-{part + 1}", 10, f"echo {' '.join(TARGETS[first : first + 2])} | xargs -n 1 -P 2 scripts/dev/fuzz")
    for name in ("varied_load", "watchers", "client_agent"):
        command = f"scripts/bench {name} --commit {PREVIOUS_COMMIT} --rounds 3"
        yield Step(f"bench-{name}", 15, command, remark="compare the figures in its log")


STEPS: Final = tuple(_list_steps())
