"""The history shows no credentials that an earlier release or Consul has quoted in the output of an HTTP check."""

from pathlib import Path

from tests.framework.agents import run_agent
from tests.framework.waiting import until

OUTPUTS = {
    "HTTP GET http://u:MARK@db:80/up?key=MARK: 200 OK Output: see http://a/?page=2": (
        "HTTP GET http://db:80/up: 200 OK Output: see http://a/?page=2"
    ),
    'Get "https://db/?key=MARK#MARK": dial tcp: connection refused': 'Get "https://db/": dial tcp: connection refused',
    "a script printed http://a/?page=2": "a script printed http://a/?page=2",
}


def test_recorded_output_loses_only_the_credentials_of_its_url(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-server", "-bootstrap", '-hcl=history { retention = "1d" }') as agent:
        checks = [{"CheckID": f"c{number}", "Status": "passing", "Output": text} for number, text in enumerate(OUTPUTS)]
        agent.http("PUT", "/v1/catalog/register", {"Node": "db", "Address": "10.0.0.1", "Checks": checks})
        rows = until(lambda: agent.http("GET", "/v1/history/checks?node=db")["Rows"], "the recorded checks")
    assert {row["Output"] for row in rows} == set(OUTPUTS.values())
