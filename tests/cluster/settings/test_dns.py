"""Keys of DNS, as a resolver sees them."""

from pathlib import Path

import pytest

from tests.cluster.agents import run_agent


@pytest.mark.effect_of("dns_config.node_ttl")
def test_node_ttl_is_in_answers_about_nodes(tmp_path: Path) -> None:
    with run_agent(tmp_path, "n1", "-dev", '-hcl=dns_config { node_ttl = "11s" }') as agent:
        assert [record.ttl for record in agent.dns("n1.node.consul").rr] == [11]
