"""Replacement for the `conftest.py` of py-consul's test suite. It starts our agent instead of a container with Consul."""

import collections
import contextlib
import json
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator

import pytest

ConsulInstance = collections.namedtuple("ConsulInstance", ["container", "port", "version"])

PORT = 8500
START_TIMEOUT_SECONDS = 30.0
CONFIG = "enable_script_checks = true performance { raft_multiplier = 1 }"
MASTER_TOKEN = "e95b599e-166e-7d80-08ad-aee76e7ddf19"
ACL_CONFIG = f'acl {{ enabled = true tokens {{ initial_management = "{MASTER_TOKEN}" }} }}'


def _is_registered() -> bool:
    """Return whether the agent has registered itself in the catalog."""
    request = urllib.request.Request(f"http://127.0.0.1:{PORT}/v1/health/state/any", headers={"X-Consul-Token": MASTER_TOKEN})
    try:
        with urllib.request.urlopen(request, timeout=2) as response:
            return bool(json.load(response))
    except OSError:
        return False


@contextlib.contextmanager
def _run_agent(tmp_path_factory: pytest.TempPathFactory, *flags: str) -> Iterator[ConsulInstance]:
    log = tmp_path_factory.mktemp("agent") / "log"
    command = [sys.executable, "-m", "discovery", "agent", "-dev", "-client=127.0.0.1", "-bind=127.0.0.1", "-hcl", CONFIG, *flags]
    with log.open("wb") as output:
        agent = subprocess.Popen(command, stdout=output, stderr=output)
    try:
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while not _is_registered():
            assert time.monotonic() < deadline, log.read_text()
            assert agent.poll() is None, log.read_text()
            time.sleep(0.05)
        yield ConsulInstance(None, PORT, "1.16.4")
    finally:
        agent.kill()
        agent.wait()


@pytest.fixture
def consul_instance(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsulInstance]:
    with _run_agent(tmp_path_factory) as instance:
        yield instance


@pytest.fixture
def acl_consul_instance(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[ConsulInstance, str]]:
    with _run_agent(tmp_path_factory, "-hcl", ACL_CONFIG) as instance:
        yield instance, MASTER_TOKEN


@pytest.fixture
def consul_port(consul_instance: ConsulInstance) -> tuple[int, str]:
    return consul_instance.port, consul_instance.version
