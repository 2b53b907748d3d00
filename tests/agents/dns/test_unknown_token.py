"""DNS with a token that the servers do not know."""

from pathlib import Path

import pytest

from tests.framework.agents import run_agent
from tests.framework.waiting import until


@pytest.mark.parametrize("slot", ["default", "dns"])
def test_log_names_the_setting_of_an_unknown_dns_token(slot: str, tmp_path: Path) -> None:
    config = f'-hcl=acl {{ enabled = true tokens {{ master = "root-secret" agent = "root-secret" {slot} = "lost-secret" }} }}'
    with run_agent(tmp_path, "n1", "-dev", config) as agent:
        until(lambda: agent.dns("web.service.consul") and f"check acl.tokens.{slot}" in agent.log(), "the advice")
        assert "lost-secret" not in agent.log()
