"""The export of a directory contains all its keys, or fails."""

from collections.abc import Iterator

import pytest

from tests.framework.agents import Agent, run_agent

from .browser import Tab

ACL = '-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" } }'
RULES = 'key_prefix "" { policy = "read" } key_prefix "shop/private/" { policy = "deny" }'


@pytest.fixture(scope="module")
def limited(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with run_agent(tmp_path_factory.mktemp("export"), "s1", "-dev", ACL) as agent:
        for key in ("shop/public", "shop/private/a"):
            agent.http("PUT", f"/v1/kv/{key}?token=root", b"1")
        agent.http("PUT", "/v1/acl/policy?token=root", {"Name": "shop", "Rules": RULES})
        secret = agent.http("PUT", "/v1/acl/token?token=root", {"Policies": [{"Name": "shop"}]})["SecretID"]
        agent.http("PUT", "/v1/agent/token/default?token=root", {"Token": secret})
        yield agent


def test_export_fails_if_acls_hide_keys(tab: Tab, limited: Agent) -> None:
    tab.open(limited, "dc1/kv/shop/")
    tab.activate("Export")
    tab.expect_text("may not read all keys in this directory")
