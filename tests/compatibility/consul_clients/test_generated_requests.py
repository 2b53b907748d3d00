"""Requests that schemathesis generates from the OpenAPI description, valid and invalid ones, sent to a real agent.

An invalid request must get a status below 500. Other statuses, tracebacks in the log, and missing responses are failures.
"""

import json
import re
from collections.abc import Iterator
from typing import Any, Final

import pytest
import requests
import schemathesis
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from schemathesis import GenerationMode
from schemathesis.core.result import Ok

from discovery.__main__ import load_schema
from discovery.http.openapi.document import build_document
from discovery.http.router import list_routes
from tests.framework.agents import Agent

FEW_EXAMPLES: Final = 3
EXAMPLES: Final = 20
EXCLUDED: Final = {
    "GET /v1/agent/metrics/stream": "never ends",
    "GET /v1/agent/monitor": "never ends",
    "GET /v1/events/stream": "never ends",
    "PUT /v1/agent/leave": "ends the agent",
    "PUT /v1/agent/join/{address}": "would connect to other hosts",
    "PUT /v1/agent/force-leave/{node}": "could end the agent",
}
"""Operations that are not tested here, and the reasons."""
NETWORK_FIELDS: Final = ("HTTP", "TCP", "UDP", "GRPC", "H2PING", "OSService", "Args", "ScriptArgs", "DockerContainerID")
"""Fields of checks that would make the agent connect to generated addresses or run generated commands."""

CLUSTER_ERRORS: Final = ("No path to datacenter", "Failed to reload: ", "TLS for gRPC must be enabled")
"""Starts of the errors whose cause may be the state of the cluster or of the agent."""
KNOWN_TO_PROGRAMS: Final = re.compile(
    r"Invalid Session TTL |(raft apply failed: )?(invalid session \"|apply failed: (Missing (node|check)|Check ))"
)
"""Prefixes of session errors that keep Consul's status 500, because clients rely on it (tests/compatibility/differences.md)."""

DOCUMENT: Final[Any] = build_document(list_routes(load_schema()))


def operations() -> list[Any]:
    """Return the operations, each with valid and, if it has a body or query parameters, with invalid requests."""
    parameters = []
    for result in schemathesis.openapi.from_dict(DOCUMENT).get_all_operations():
        assert isinstance(result, Ok)
        operation = result.ok()
        if operation.label in EXCLUDED:
            continue
        described = DOCUMENT["paths"][operation.path][operation.method]
        has_input = "requestBody" in described or any(parameter["in"] == "query" for parameter in described["parameters"])
        for mode in (GenerationMode.POSITIVE, GenerationMode.NEGATIVE) if has_input else (GenerationMode.POSITIVE,):
            parameters.append(pytest.param(operation, mode, id=f"{operation.label} {mode.value}"))
    return parameters


def remove_network_fields(body: Any) -> Any:
    if isinstance(body, dict):
        return {key: remove_network_fields(value) for key, value in body.items() if key not in NETWORK_FIELDS}
    return [remove_network_fields(item) for item in body] if isinstance(body, list) else body


def encode_body(case: Any) -> bytes | None:
    if isinstance(case.body, bytes):
        return case.body
    try:
        return json.dumps(remove_network_fields(case.body)).encode("utf-8", "surrogatepass")
    except TypeError:
        return None


def is_expected(operation: Any, response: requests.Response) -> bool:
    """Return whether the response is not an internal error: its status is below 500, or the cluster is the cause."""
    if response.status_code < 500:
        return True
    if response.status_code == 503:
        return "/agent/health/" in operation.path
    is_unencrypted = operation.path == "/v1/operator/keyring" and "(encryption not enabled)" in response.text
    is_known = response.text.startswith(CLUSTER_ERRORS) or KNOWN_TO_PROGRAMS.match(response.text) is not None
    return response.status_code == 500 and (is_unencrypted or is_known)


@pytest.fixture(scope="module")
def session() -> Iterator[requests.Session]:
    with requests.Session() as session:
        yield session


@pytest.mark.parametrize("examples", [FEW_EXAMPLES, pytest.param(EXAMPLES, marks=pytest.mark.long)])
@pytest.mark.parametrize(("operation", "mode"), operations())
def test_generated_requests_cause_no_internal_error(
    agent: Agent, session: requests.Session, operation: Any, mode: GenerationMode, examples: int
) -> None:
    @settings(max_examples=examples, deadline=None, database=None, suppress_health_check=list(HealthCheck))
    @given(case=operation.as_strategy(generation_mode=mode), keep_datacenter=st.sampled_from([False] * 9 + [True]))
    def send(case: Any, keep_datacenter: bool) -> None:
        query = dict(case.query or {})
        if not keep_datacenter:
            query.pop("dc", None)
        if "index" in query or "hash" in query:
            query["wait"] = "1ms"
        url = f"http://{agent.address}:8500{case.formatted_path}"
        response = session.request(operation.method, url, params=query, data=encode_body(case), timeout=20, allow_redirects=False)
        assert is_expected(operation, response), (response.status_code, response.text)

    before = len(agent.log())
    send()
    assert "Traceback" not in agent.log()[before:]
