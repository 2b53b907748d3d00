"""py-consul against our agent: one short case, and its own integration tests, unchanged."""

import subprocess

import consul
import pytest

from tests.framework.agents import Agent
from tests.framework.namespaces import package_registries
from tests.framework.paths import ROOT
from tests.framework.waiting import until

SUITE = ROOT / "scripts/suites/py-consul-suite"
EXIT_CODE_UNAVAILABLE = 77
"""Exit code of the script if the suite cannot be started."""
TIMEOUT_SECONDS = 1200.0


def test_py_consul_registers_discovers_and_locks(agent: Agent) -> None:
    with consul.Consul(agent.address) as client:
        assert client.agent.service.register("web", port=8080, tags=["v1"])
        (instance,) = until(lambda: client.health.service("web", passing=True, tag="v1")[1], "the service")
        assert instance["Service"]["Port"] == 8080
        holder, other = client.session.create(), client.session.create()
        assert [client.kv.put("lock", session, acquire=session) for session in (holder, other)] == [True, False]
        index, entry = client.kv.get("lock")
        assert (entry["Value"], entry["Session"]) == (holder.encode(), holder)
        assert client.session.destroy(holder)
        assert "Session" not in client.kv.get("lock", index=index)[1]


@pytest.mark.long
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
