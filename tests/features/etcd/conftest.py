"""Servers that the tests of one file share. Each test uses keys of its own, and restarts the servers that it stops."""

from collections.abc import Iterator

import pytest

from tests.framework.agents import SHORT_TIMEOUTS, Agent, Cluster, running
from tests.framework.features.etcd.helpers import Client, etcd_flag, run_etcd_agent, run_real_etcd


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with run_etcd_agent(tmp_path_factory.mktemp("agent")) as started:
        yield started


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("cluster"), 3, flags=[SHORT_TIMEOUTS, etcd_flag()])) as started:
        yield started


@pytest.fixture(scope="module")
def real_etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Yield the IP address of an etcd server."""
    with run_real_etcd(tmp_path_factory.mktemp("etcd")) as address:
        yield address


@pytest.fixture
def client(agent: Agent) -> Iterator[Client]:
    with Client(agent.address) as opened:
        yield opened
