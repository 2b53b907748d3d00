"""The synchronization with a real API server."""

import asyncio
import re
import sys
from pathlib import Path

import pytest

from discovery.features.kubernetes_sync.api import connect
from discovery.features.kubernetes_sync.mirror import Expired
from discovery.features.kubernetes_sync.objects import Object, Service
from tests.framework.agents import Agent
from tests.framework.features.kubernetes.manifests import endpoint, endpoints, service, wait_for_addresses
from tests.framework.features.kubernetes.sync_api_server import run_api_server
from tests.framework.installed_programs import needs
from tests.framework.operations.metrics import METRICS, read_sync_metric
from tests.framework.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.processes("other programs"), needs("kube-apiserver"), needs("openssl")]

WITHOUT_HOME = """
import os, pwd, sys
from discovery.__main__ import main

os.environ.pop("HOME", None)
pwd.getpwuid = {}.__getitem__
sys.exit(main())
"""
"""The program as it runs in a pod whose user is not in /etc/passwd."""


async def watch_from_start(kubeconfig: Path) -> None:
    async def ignore(_event: str, _changed: Object) -> None:
        pass

    async with connect(str(kubeconfig)) as api:
        await api.watch(Service, "1", lambda: None, ignore)


@pytest.mark.effect_of("kubernetes_sync.kubeconfig")
def test_agent_follows_api_server_with_least_permissions(tmp_path: Path) -> None:
    agent = Agent(tmp_path, "server")
    agent.program = [sys.executable, "-c", WITHOUT_HOME]
    try:
        with run_api_server(tmp_path) as api:
            # The lists have several pages.
            for number in range(210):
                api.apply(service(f"empty-{number}", clusterIP="None"))
            api.apply(service("web", {"service-meta-a.b": "1"}))
            api.apply(endpoints("web", ["10.1.0.1", "10.1.0.2"]))
            api.apply(endpoints("empty-0", [], ports={}))
            agent.flags = ("-server", "-bootstrap", METRICS, api.flag)
            agent.start().ready()
            until(lambda: re.search("status 403.*cannot list resource", agent.log()), "the warning about the role")
            api.grant_role()
            wait_for_addresses(agent, "web-shop", "10.1.0.1", "10.1.0.2")
            until(lambda: re.search("shop/web.*service-meta-a.b", agent.log()), "the warning about the annotation")

            api.apply(endpoints("web", ["10.1.0.1", endpoint("10.1.0.2", ready=False)]))
            wait_for_addresses(agent, "web-shop", "10.1.0.1", timeout=15)
            with pytest.raises(Expired, match="410"):
                asyncio.run(watch_from_start(tmp_path / "kubeconfig"))

            agent.kill()
            agent.start().ready()
            until(lambda: agent.log().count("services of Kubernetes synchronized") == 2, "the synchronization")
            assert read_sync_metric(agent, "writes") == 0
        until(lambda: read_sync_metric(agent, "failing_seconds") > 2, "the agent to miss the API server")
        wait_for_addresses(agent, "web-shop", "10.1.0.1")
        assert "internal error" not in agent.log()
    finally:
        agent.kill()
