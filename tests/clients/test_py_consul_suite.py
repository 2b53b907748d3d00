"""py-consul's own integration tests, unchanged, against our agent."""

import subprocess
from pathlib import Path

import pytest

from tests.namespaces import package_registries

SUITE = Path(__file__).parents[2] / "scripts/py-consul-suite"
EXIT_CODE_UNAVAILABLE = 77
"""Exit code of the script if the suite cannot be started."""
TIMEOUT_SECONDS = 1200.0


@pytest.mark.timeout(TIMEOUT_SECONDS + 30)
def test_py_consul_suite_passes() -> None:
    with package_registries():
        result = subprocess.run(
            [str(SUITE)], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT_SECONDS
        )
    # No test has run in this case: the suite could not be downloaded, or its fixed port 8500 is in use. The last line says which.
    if result.returncode == EXIT_CODE_UNAVAILABLE:
        pytest.skip(result.stdout.strip().rpartition("\n")[2])
    assert result.returncode == 0, result.stdout
