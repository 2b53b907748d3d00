"""Generated requests have the same results at our agents as at a real Consul, or as they had when they were recorded."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.framework.installed_programs import find, needs

from .installation import Installation, read_release, run_installation
from .search import Recording, Search, replay
from .sequences import TOPICS

pytestmark = pytest.mark.processes("other programs")

RECORDINGS: Final = sorted(Path(__file__).with_name("recordings").glob("*.jsonl"))
PATIENCE_SECONDS: Final = 15
"""Time for which a read with a difference is repeated. A read without one does not wait."""


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    with run_installation(tmp_path_factory.mktemp("ours")) as installation:
        yield installation
        assert installation.list_internal_errors() == []


@pytest.fixture(scope="module")
def search(ours: Installation, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Search]:
    with run_installation(tmp_path_factory.mktemp("consul"), find("consul")) as consul:
        yield Search(consul, ours, read_release(), PATIENCE_SECONDS)


@pytest.mark.parametrize("path", RECORDINGS, ids=lambda path: path.stem)
def test_recorded_case_has_the_results_of_consul(ours: Installation, path: Path) -> None:
    cases = replay(Recording.read(path), ours, PATIENCE_SECONDS)
    assert not cases, "\n\n".join(map(str, cases))


@needs("consul")
@pytest.mark.parametrize("topic", TOPICS)
@pytest.mark.parametrize(("seed", "requests"), [(0, 90), pytest.param(1, 1350, marks=pytest.mark.long)])
def test_generated_requests_have_the_results_of_consul(search: Search, topic: str, seed: int, requests: int) -> None:
    accepted = search.accepted.total()
    # A difference that does not occur again comes from timing, such as a sync of an agent between two steps.
    case = next(filter(None, map(search.reduce, search.explore(seed, [topic], requests))), None)
    assert case is None, f"{case}\nSee tests/compatibility/differential/README.md."
    assert search.accepted.total() - accepted > requests / 2, "Consul refuses most requests, so that they compare little"
