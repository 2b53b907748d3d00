"""A parameter that narrows a request is not ignored where that would lose data."""

from collections.abc import Iterator
from urllib.parse import quote

import pytest

from discovery.http.request.parameters import NARROWING
from tests.framework.agents import Agent, run_agent


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with run_agent(tmp_path_factory.mktemp("filters"), "node", "-dev") as agent:
        agent.put("jobs/new", b"1")
        agent.http("PUT", "/v1/session/create", {"Name": "new"})
        agent.http("PUT", "/v1/catalog/register", {"Node": "other", "Address": "127.0.0.9"})
        agent.http("POST", "/v1/query", {"Name": "new", "Service": {"Service": "web"}})
        yield agent


def test_deletion_that_cannot_be_narrowed_is_rejected(agent: Agent) -> None:
    for name in sorted(NARROWING):
        for path in ("kv/jobs/?recurse&", "kv/jobs/new?"):
            assert agent.status_of("DELETE", f"/v1/{path}{name}=1")[0] == 400, name
    assert agent.status_of("PUT", "/v1/catalog/deregister?service=web", {"Node": "other"})[0] == 400
    assert agent.get("jobs/new") == b"1"


def test_empty_or_harmless_parameter_does_not_prevent_a_write(agent: Agent) -> None:
    assert agent.http("PUT", "/v1/kv/old/a?filter=a", b"1") is True
    assert agent.http("DELETE", "/v1/kv/old/?recurse&filter=&stale&other=1") is True
    assert agent.get("old/a") is None


@pytest.mark.parametrize("path", ["session/list?", "session/node/node?", "query?", "kv/jobs/?recurse&"])
def test_filter_is_ignored_only_if_it_fits_other_records(agent: Agent, path: str) -> None:
    for expression in ('Nmae == "old"', 'Name = "old"', "Service.Prot == 1", 'Name == "old" and Nmae == "old"', "("):
        assert agent.status_of("GET", f"/v1/{path}filter={quote(expression)}")[0] == 400, expression
    for expression in ("Service.Port == 1", 'ServiceName == "web"', 'Checks.Status == "passing"', '"a" in ServiceTags'):
        assert len(agent.http("GET", f"/v1/{path}filter={quote(expression)}")) == 1, expression
