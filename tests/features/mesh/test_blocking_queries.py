"""Blocking queries of the mesh on a running agent."""

import pytest

from tests.framework.agents import background, current_back_end, run_agent


@pytest.mark.parametrize(
    ("path", "entry"),
    [
        ("/v1/discovery-chain/web?", {"Kind": "service-resolver", "ConnectTimeout": "7s"}),
        (
            "/v1/connect/intentions/match?by=destination&name=web&",
            {"Kind": "service-intentions", "Sources": [{"Name": "a", "Action": "deny"}]},
        ),
    ],
    ids=["chain", "match"],
)
def test_query_returns_only_for_the_entry_of_its_service(tmp_path, path, entry):
    with run_agent(tmp_path, "dev", "-dev") as agent, background() as pool:
        agent.http("GET", "/v1/connect/ca/roots")
        _, headers, before = agent.exchange("GET", path)
        query = pool.submit(agent.exchange, "GET", f"{path}index={headers['X-Consul-Index']}")
        for name in ("other", "web"):
            current_back_end().sleep(0.2)
            agent.http("PUT", "/v1/config", entry | {"Name": name})
        assert query.result()[2] != before
