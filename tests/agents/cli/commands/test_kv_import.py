"""`kv import` within the limits of our agent and of Consul."""

import base64
import json
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.command_line import FakeAgent, Result, run_in_process
from tests.framework.consul import ConsulAgent, run_agent
from tests.framework.installed_programs import needs


def create_entries(sizes: list[int]) -> list[dict[str, object]]:
    return [
        {"key": f"k/{number:04} ä?%", "flags": 2**64 - 1 - number, "value": base64.b64encode(b"\xff" * size).decode()}
        for number, size in enumerate(sizes)
    ]


def kv(address: str, *arguments: str) -> Result:
    return run_in_process("kv", *arguments, address=address, variables={})


@pytest.mark.parametrize(("sizes", "counts"), [([1] * 130, [64, 64, 2]), ([150_000] * 3, [2, 1]), ([], [])])
def test_transactions_stay_within_the_default_limits(fake_agent: FakeAgent, sizes: list[int], counts: list[int]) -> None:
    fake_agent.set_response("PUT /v1/txn", {})
    assert kv(fake_agent.address, "import", json.dumps(create_entries(sizes))).code == 0
    assert [len(json.loads(request.body)) for request in fake_agent.requests] == counts


@pytest.mark.parametrize("limit", [4096, 512 * 1024])
@pytest.mark.parametrize("kind", [Agent, pytest.param(ConsulAgent, marks=needs("consul"))])
def test_import_stores_all_keys_before_a_refused_one(tmp_path: Path, kind: type[Agent], limit: int) -> None:
    entries = create_entries([*range(200), limit, 1, limit + 1, 1])
    limits = f"-hcl=limits {{ kv_max_value_size = {limit} txn_max_req_len = {limit} }}"
    with run_agent(kind(tmp_path, "node", "-dev", limits)) as agent:
        address = f"{agent.address}:{HTTP_PORT}"
        result = kv(address, "import", json.dumps(entries))
        assert (result.code, result.out.splitlines()) == (1, [f"Imported: {entry['key']}" for entry in entries[:-2]])
        assert result.err.startswith("Error! Failed writing data for key k/0202")
        assert json.loads(kv(address, "export").out) == entries[:-2]
        assert len({pair["ModifyIndex"] for pair in agent.http("GET", "/v1/kv/?recurse")}) < 40


@pytest.mark.parametrize("fields", ['"value": "aGk=", "Value": null', '"Value": null, "value": "aGk="'])
def test_null_in_another_spelling_keeps_the_value(fake_agent: FakeAgent, fields: str) -> None:
    fake_agent.set_response("PUT /v1/txn", {})
    assert kv(fake_agent.address, "import", f'[{{"key": "a", {fields}}}, {{"key": "b"}}]').code == 0
    assert json.loads(fake_agent.requests[0].body)[0]["KV"]["Value"] == "aGk="
