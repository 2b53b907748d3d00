"""Metrics of agents, read directly or through Prometheus."""

import json
import re
import urllib.request
from urllib.parse import urlencode

from tests.framework.agents import Agent
from tests.framework.operations.acls import MANAGEMENT

METRICS = '-hcl=telemetry { prometheus_retention_time = "1m" disable_hostname = true }'


def query(address: str, expression: str) -> object:
    for variable, value in {"$job": "discovery", "$instance": ".*", "$__rate_interval": "1m"}.items():
        expression = expression.replace(variable, value)
    with urllib.request.urlopen(f"http://{address}/api/v1/query?{urlencode({'query': expression})}", timeout=15) as response:
        return json.load(response)["data"]["result"]


def scrape(agent: Agent, token: str = MANAGEMENT) -> str:
    status, _, body = agent.exchange("GET", f"/v1/agent/metrics?format=prometheus&token={token}")
    assert status == 200
    return body.decode()


def read_sync_metric(agent: Agent, name: str) -> float:
    text = agent.http("GET", "/v1/agent/metrics?format=prometheus").decode()
    return float(re.findall(rf"^consul_kubernetes_sync_{name}\w* (\S+)", text, re.MULTILINE)[0])
