"""Keys of the HTTP API, at a server and at a client agent."""

import contextlib
import http.client
from collections.abc import Iterator

import pytest

from tests.agents.config_keys.queries import measure_wait
from tests.framework.agents import HTTP_PORT, Agent, Cluster, run_agent, running
from tests.framework.waiting import until
from tests.framework.workloads.service_watchers import watch_one_change

SETTINGS = """
http_config {
  block_endpoints = ["/v1/kv/secret", "/v1/session"]
  response_headers { X-Team = "shop" }
  allowed_origins = ["https://shop.example"]
}
disable_http_unprintable_char_filter = true
enable_debug = true
alt_domain = "second.test"
"""
QUERY_TIMES = 'default_query_time = "1s" max_query_time = "8s"'


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    created = Cluster(tmp_path_factory.mktemp("http"), 1, clients=2, flags=[f"-hcl={SETTINGS}"])
    created.clients[0].flags += (f"-hcl={QUERY_TIMES}",)
    created.clients[1].flags += (
        '-hcl=use_streaming_backend = false discovery_max_stale = "1m" http_config { use_cache = false }',
    )
    with running(created):
        yield created


@pytest.fixture(params=["server", "client"])
def agent(request: pytest.FixtureRequest, cluster: Cluster) -> Agent:
    return cluster.agents[request.param == "client"]


@pytest.mark.effect_of("http_config.block_endpoints")
def test_blocked_endpoints_are_refused(agent: Agent) -> None:
    for method, path in (("PUT", "/v1/kv/secret/a"), ("GET", "/v1/kv/secret/a"), ("GET", "/v1/session/list")):
        assert agent.status_of(method, path)[0] == 403


@pytest.mark.effect_of("http_config.response_headers")
def test_all_responses_have_the_configured_headers(agent: Agent) -> None:
    # The second read comes from the response cache of a server.
    for path in ("/v1/catalog/nodes", "/v1/catalog/nodes", "/v1/kv/missing", "/v1/session/list", "/v1/unknown"):
        assert agent.status_of("GET", path)[1]["X-Team"] == "shop"


@pytest.mark.effect_of("http_config.allowed_origins")
def test_only_pages_of_allowed_origins_may_write(agent: Agent) -> None:
    for origin, status in (("https://shop.example", 200), ("https://other.example", 403)):
        with contextlib.closing(http.client.HTTPConnection(agent.address, HTTP_PORT, timeout=15)) as connection:
            connection.request("PUT", "/v1/kv/page", headers={"Origin": origin})
            assert connection.getresponse().status == status


@pytest.mark.effect_of("alt_domain")
def test_own_pages_may_write_under_names_of_both_domains(agent: Agent) -> None:
    for domain, status in (("consul", 200), ("second.test", 200), ("other.test", 403), ("other.test.", 403)):
        host = f"consul.service.{domain}:{HTTP_PORT}"
        with contextlib.closing(http.client.HTTPConnection(agent.address, HTTP_PORT, timeout=15)) as connection:
            connection.request("PUT", "/v1/kv/page", headers={"Host": host, "Origin": f"http://{host}"})
            assert connection.getresponse().status == status


@pytest.mark.effect_of("disable_http_unprintable_char_filter")
def test_keys_may_have_control_characters(agent: Agent) -> None:
    assert agent.put("a%01b", b"1")
    assert agent.get("a%01b") == b"1"


@pytest.mark.effect_of("enable_debug")
def test_profiles_are_served(agent: Agent) -> None:
    assert agent.status_of("GET", "/debug/pprof/goroutine")[0] == 200


@pytest.mark.effect_of("http_config.use_cache")
def test_cached_is_ignored_without_use_cache(cluster: Cluster) -> None:
    assert ["X-Cache" in each.exchange("GET", "/v1/catalog/services?cached")[1] for each in cluster.clients] == [True, False]


@pytest.mark.effect_of("use_streaming_backend")
def test_client_without_streaming_sends_blocking_queries(cluster: Cluster) -> None:
    until(lambda: watch_one_change(cluster.clients[0], cluster.servers[0]) == "streaming", "a change from the view")
    assert {watch_one_change(cluster.clients[1], cluster.servers[0]) for _ in range(3)} == {"blocking-query"}


@pytest.mark.effect_of("discovery_max_stale")
def test_reads_of_the_catalog_are_stale_by_default(cluster: Cluster) -> None:
    for path, level in (("catalog/nodes", "stale"), ("health/service/consul", "stale"), ("catalog/nodes?leader", "leader")):
        assert cluster.clients[1].exchange("GET", f"/v1/{path}")[1]["X-Consul-Effective-Consistency"] == level


@pytest.mark.effect_of("default_query_time", "max_query_time")
@pytest.mark.parametrize("path", ["kv/none?", "health/service/none?", "health/service/none?cached&", "catalog/services?cached&"])
def test_query_times_of_a_client_limit_each_kind_of_wait(cluster: Cluster, path: str) -> None:
    assert 0.9 < measure_wait(cluster.clients[0], path) < 7
    assert measure_wait(cluster.clients[0], path, "5m") > 7


def test_query_times_of_a_server_limit_its_waits(tmp_path_factory: pytest.TempPathFactory) -> None:
    with run_agent(tmp_path_factory.mktemp("times"), "s1", "-dev", f"-hcl={QUERY_TIMES}") as server:
        for path in ("kv/none?", "health/service/none?", "health/service/none?cached&"):
            assert 0.9 < measure_wait(server, path) < 7
            assert measure_wait(server, path, "5m") > 7
