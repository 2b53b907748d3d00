"""Endpoints of the agent: control, local services and checks, and their health."""

import asyncio
import json
from typing import Any

import pytest

from discovery.base.errors import InvalidRequest
from discovery.http.options import HttpOptions
from discovery.model.agent import AgentService
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import HealthCheck, ServiceAddress
from discovery.syntax.duration import Duration
from tests.unit.http.conftest import ApiHarness, encode_request

WEB = AgentService(id="w1", service="web", port=80, content_hash="h1")


async def test_agent_self_has_consul_fields_in_order(api: ApiHarness) -> None:
    reply = (await api.get("/v1/agent/self")).json()
    assert list(reply) == ["Config", "DebugConfig", "Coord", "Member", "Stats", "Meta", "xDS"]
    assert reply["Member"]["Status"] == 1
    assert reply["Config"]["Datacenter"] == "dc1"


@pytest.mark.parametrize(("query", "count"), [("", 1), ("?wan=false", None), ("?wan", 1), ("?wan=1", None)])
async def test_members_returns_lan_or_wan_pool(api: ApiHarness, query: str, count: int | None) -> None:
    reply = (await api.get(f"/v1/agent/members{query}")).json()
    assert reply is None if count is None else len(reply) == count


@pytest.mark.parametrize(
    ("target", "call"),
    [
        ("/v1/agent/join/10.0.0.1:8301?wan=1", ("join", "10.0.0.1:8301", True)),
        ("/v1/agent/leave", ("leave",)),
        ("/v1/agent/force-leave/n?prune", ("force_leave", "n", True, False)),
        ("/v1/agent/force-leave/n.dc2?wan=1", ("force_leave", "n.dc2", False, True)),
        ("/v1/agent/reload", ("reload",)),
    ],
)
async def test_agent_control_endpoints_call_the_agent(api: ApiHarness, target: str, call: tuple[Any, ...]) -> None:
    response = await api.put(target)
    assert (response.status, response.body) == (200, b"")
    assert "Content-Type" not in response.headers
    assert api.agent.calls == [call]
    assert (await api.get(target)).status == 405


async def test_host_and_version_return_information(api: ApiHarness) -> None:
    assert (await api.get("/v1/agent/host")).json()["Memory"]["total"] > 0
    assert "HumanVersion" in (await api.get("/v1/agent/version")).json()


async def test_metrics_format_depends_on_parameter_and_accept_header(api: ApiHarness) -> None:
    assert (await api.get("/v1/agent/metrics?format=other")).json() == {"Gauges": []}
    disabled = await api.get("/v1/agent/metrics?format=prometheus")
    assert (disabled.status, disabled.text.count("\n")) == (200, 1)
    assert disabled.text.startswith("# These metrics are disabled. Set telemetry { prometheus_retention_time")
    assert disabled.headers["X-Consul-Reason"] == "Prometheus is not enabled since its retention time is not positive"
    api.server.reconfigure(HttpOptions(prometheus=True))
    for response in (
        await api.get("/v1/agent/metrics?format=prometheus"),
        await api.get("/v1/agent/metrics", Accept="text/plain;version=0.0.4"),
    ):
        assert response.text == "# HELP x\n"
        assert response.headers["Content-Type"] == "text/plain; version=0.0.4; charset=utf-8"


async def test_monitor_streams_log_lines_in_chunks(api: ApiHarness) -> None:
    client = await api.connect()
    client.send(encode_request("GET", "/v1/agent/monitor?loglevel=Warn&logjson"))
    head = await client.receive(body=False)
    assert head.headers["Transfer-Encoding"] == "chunked"
    assert await client.reader.readuntil(b"0\r\n\r\n") == b"4\r\none\n\r\n4\r\ntwo\n\r\n0\r\n\r\n"
    assert api.agent.calls == [("stream_logs", "WARNING", True)]
    assert (await api.get("/v1/agent/monitor?loglevel=zap")).text == "Unknown log level: zap"


async def test_services_and_checks_can_be_filtered(api: ApiHarness) -> None:
    assert (await api.get("/v1/agent/services")).text == "{}"
    assert (await api.get("/v1/agent/checks?filter=Foo==x")).status == 400
    api.services.by_id = {"w1": WEB, "a1": AgentService(id="a1", service="api", tags=["t"])}
    api.services.check_by_id = {"c": HealthCheck(check_id="c", status="passing")}
    assert list((await api.get("/v1/agent/services?filter=Service==web")).json()) == ["w1"]
    assert list((await api.get("/v1/agent/checks?filter=Status==critical")).json()) == []
    assert (await api.get("/v1/agent/checks?filter=Foo==x")).status == 400


async def test_service_returns_content_hash_header(api: ApiHarness) -> None:
    api.services.by_id = {"w1": WEB}
    response = await api.get("/v1/agent/service/w1")
    assert response.headers["X-Consul-Contenthash"] == "h1"
    assert response.json()["ContentHash"] == "h1"
    for name in ("nope", ""):
        missing = await api.get(f"/v1/agent/service/{name}")
        assert (missing.status, missing.text) == (404, f"unknown service ID: {name}")


async def test_service_with_known_hash_waits_for_change(api: ApiHarness) -> None:
    api.services.by_id = {"w1": WEB}
    waiting = asyncio.create_task(api.get("/v1/agent/service/w1?hash=h1"))
    await (await api.connect()).request("GET", "/v1/nothing")
    assert not waiting.done()
    api.services.by_id = {"w1": AgentService(id="w1", content_hash="h2")}
    api.services.change.set()
    assert (await asyncio.wait_for(waiting, 30)).headers["X-Consul-Contenthash"] == "h2"
    assert (await api.get("/v1/agent/service/w1?hash=other")).status == 200


async def test_service_with_known_hash_returns_after_wait_time(api: ApiHarness) -> None:
    api.services.by_id = {"w1": WEB}
    assert (await api.get("/v1/agent/service/w1?hash=h1&wait=10ms")).headers["X-Consul-Contenthash"] == "h1"
    assert (await api.get("/v1/agent/service/w1?hash=h1&wait=x")).text == "Invalid wait time"


async def test_service_removed_during_wait_returns_404(api: ApiHarness) -> None:
    api.services.by_id = {"w1": WEB}
    waiting = asyncio.create_task(api.get("/v1/agent/service/w1?hash=h1"))
    await (await api.connect()).request("GET", "/v1/nothing")
    api.services.by_id = {}
    api.services.change.set()
    assert (await asyncio.wait_for(waiting, 30)).status == 404


async def test_register_service_accepts_snake_case_fields(api: ApiHarness) -> None:
    body = {
        "id": "w1", "name": "web", "port": 7, "enable_tag_override": True, "tags": ["a"],
        "tagged_addresses": {"lan": {"address": "a", "port": 9}},
        "check": {"ttl": "600s", "deregister_critical_service_after": "10m", "CheckID": "mine"},
    }  # fmt: skip
    response = await api.put("/v1/agent/service/register?token=t", body)
    assert (response.status, response.body) == (200, b"")
    spec = ServiceSpec(
        id="w1", name="web", port=7, enable_tag_override=True, tags=["a"], token="t",
        tagged_addresses={"lan": ServiceAddress("a", 9)},
        check=CheckSpec(check_id="mine", ttl=Duration.parse("600s"), deregister_critical_service_after=Duration.parse("10m")),
    )  # fmt: skip
    assert api.services.calls == [("add_service", spec, False)]


async def test_register_service_accepts_check_thresholds_in_snake_case(api: ApiHarness) -> None:
    check = {"ttl": "1s", "success_before_passing": 1, "failures_before_warning": 2, "failures_before_critical": 3}
    assert (await api.put("/v1/agent/service/register", {"name": "web", "check": check})).status == 200
    [(_, spec, _)] = api.services.calls
    assert spec.check == CheckSpec(**check | {"ttl": Duration.parse("1s")})


@pytest.mark.parametrize(("query", "replace"), [("", True), ("=true", True), ("=1", False), ("=false", False)])
async def test_register_service_parses_replace_existing_checks(api: ApiHarness, query: str, replace: bool) -> None:
    await api.put(f"/v1/agent/service/register?replace-existing-checks{query}", {"Name": "w"})
    assert api.services.calls[-1][2] is replace


@pytest.mark.parametrize(
    ("target", "body", "status", "text"),
    [
        ("service/register", {"ID": "x"}, 400, "Missing service name"),
        ("service/register", b"", 400, "Request decode failed: EOF"),
        ("service/register", {"Name": "w", "Namespace": "x"}, 400, 'Request decode failed: json: unknown field "Namespace"'),
        ("service/register", {"Name": "w", "Check": {"ID": "x"}}, 400, 'Request decode failed: json: unknown field "ID"'),
        ("service/register", {"Name": "w", "TaggedAddresses": {"lan": "a"}}, 400,
         "Request decode failed: json: cannot unmarshal string into Go struct field .TaggedAddresses of type ServiceAddress"),
        ("check/register", {"TTL": "1s"}, 400, "Missing check name"),
        ("check/register", {"Name": "c", "Status": "blue"}, 400, "Bad check status"),
        ("check/register", {"Name": "c", "CheckID": "x"}, 400, 'Request decode failed: json: unknown field "CheckID"'),
        ("check/register", {"Name": "c", "alias_name": "x"}, 400,
         'Request decode failed: json: unknown field "alias_name"'),
        ("check/update/c", {"Status": "bogus"}, 400, "Invalid check status: 'bogus'"),
        ("check/update/c", b"", 400, "Request decode failed: EOF"),
        ("service/deregister/", b"", 404, 'Unknown service ID "". Ensure that the service ID is passed, not the service name.'),
        ("check/deregister/x", b"", 404, 'Unknown check ID "x". Ensure that the check ID is passed, not the check name.'),
        ("service/maintenance/?enable=true", b"", 400, "Missing service ID"),
        ("service/maintenance/x", b"", 400, "Missing value for enable"),
        ("service/maintenance/x?enable=perhaps", b"", 400, 'Invalid value for enable: "perhaps"'),
        ("service/maintenance/x?enable=true", b"", 404, 'No service registered with ID "x"'),
        ("maintenance", b"", 400, "Missing value for enable"),
    ],
)  # fmt: skip
async def test_invalid_agent_request_returns_consul_error(
    api: ApiHarness, target: str, body: Any, status: int, text: str
) -> None:
    response = await api.put(f"/v1/agent/{target}", body)
    assert (response.status, response.text) == (status, text)
    assert api.services.calls == []


async def test_register_service_returns_error_of_the_agent(api: ApiHarness) -> None:
    api.services.error = InvalidRequest("Invalid check: TTL must be > 0 for TTL checks")
    response = await api.put("/v1/agent/service/register", {"Name": "w"})
    assert (response.status, response.text) == (400, "Invalid check: TTL must be > 0 for TTL checks")


@pytest.mark.parametrize(
    ("target", "body", "call"),
    [
        ("check/register", {"ID": "c1", "name": "c", "service_id": "w", "ttl": "1s"},
         ("add_check", CheckSpec(id="c1", name="c", service_id="w", ttl=Duration(10**9)))),
        ("check/deregister/c1", b"", ("remove_check", "c1")),
        ("check/pass/c1?note=all+well", b"", ("update_ttl", "c1", "passing", "all well")),
        ("check/warn/c1", b"", ("update_ttl", "c1", "warning", "")),
        ("check/fail/service:c1", b"", ("update_ttl", "service:c1", "critical", "")),
        ("check/update/c1", {"status": "warning", "output": "o"}, ("update_ttl", "c1", "warning", "o")),
        ("service/deregister/w1", b"", ("remove_service", "w1")),
        ("maintenance?enable=true&reason=new+disk", b"", ("set_node_maintenance", True, "new disk")),
    ],
)  # fmt: skip
async def test_agent_write_endpoints_call_local_services(api: ApiHarness, target: str, body: Any, call: tuple[Any, ...]) -> None:
    api.services.by_id, api.services.check_by_id = {"w1": WEB}, {"c1": HealthCheck(check_id="c1")}
    response = await api.put(f"/v1/agent/{target}", body)
    assert (response.status, response.body) == (200, b"")
    assert api.services.calls == [call]


async def test_service_maintenance_can_be_disabled(api: ApiHarness) -> None:
    api.services.by_id = {"w1": WEB}
    await api.put("/v1/agent/service/maintenance/w1?enable=0&reason=r")
    assert api.services.calls == [("set_service_maintenance", "w1", False, "r")]


# --- Service health ------------------------------------------------------------------------------------------------


def build_check(check_id: str, status: str, service_id: str = "w1") -> HealthCheck:
    return HealthCheck(check_id=check_id, status=status, service_id=service_id)


@pytest.mark.parametrize(
    ("checks", "status", "aggregated_status"),
    [
        ([], 200, "passing"),
        ([build_check("a", "passing"), build_check("b", "warning")], 429, "warning"),
        ([build_check("a", "critical"), build_check("b", "warning")], 503, "critical"),
        ([build_check("a", "critical"), build_check("_service_maintenance:w1", "critical")], 503, "maintenance"),
        ([build_check("_node_maintenance", "critical", "")], 503, "maintenance"),
        ([build_check("a", "critical", "other")], 200, "passing"),
        ([build_check("a", "critical", "")], 503, "critical"),
    ],
)
async def test_service_health_returns_worst_status_of_its_checks(
    api: ApiHarness, checks: list[HealthCheck], status: int, aggregated_status: str
) -> None:
    api.services.by_id = {"w1": WEB}
    api.services.check_by_id = {check.check_id: check for check in checks}
    response = await api.get("/v1/agent/health/service/id/w1")
    assert (response.status, response.headers["X-Consul-Reason"]) == (status, aggregated_status)
    assert response.json()["AggregatedStatus"] == aggregated_status
    text = await api.get("/v1/agent/health/service/id/w1?format=text")
    assert (text.status, text.text, text.headers["Content-Type"]) == (status, aggregated_status, "text/plain")


async def test_service_health_includes_empty_check_fields(api: ApiHarness) -> None:
    api.services.by_id = {"w1": WEB}
    api.services.check_by_id = {"a": build_check("a", "passing")}
    (check,) = (await api.get("/v1/agent/health/service/id/w1")).json()["Checks"]
    assert (check["ServiceTags"], check["Type"]) == (None, "")
    assert check["Definition"] == {
        "Interval": "0s", "Timeout": "0s", "DeregisterCriticalServiceAfter": "0s", "HTTP": "", "Header": None, "Method": "",
        "Body": "", "TLSServerName": "", "TLSSkipVerify": False, "TCP": "", "TCPUseTLS": False, "UDP": "", "GRPC": "",
        "OSService": "", "GRPCUseTLS": False,
    }  # fmt: skip


async def test_health_by_name_reads_the_checks_once(api: ApiHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(200):
        api.services.by_id[f"s{number}"] = AgentService(id=f"s{number}", service="many")
        api.services.check_by_id[f"c{number}"] = HealthCheck(check_id=f"c{number}", service_id=f"s{number}", status="passing")
    api.services.check_by_id["node"] = HealthCheck(check_id="node", status="passing")
    reads = iter([api.services.check_by_id])
    monkeypatch.setattr(api.services, "checks", lambda: next(reads))
    healths = (await api.get("/v1/agent/health/service/name/many")).json()
    assert [[check["CheckID"] for check in health["Checks"]] for health in healths] == [[f"c{n}", "node"] for n in range(200)]


async def test_health_by_name_returns_worst_status_of_all_instances(api: ApiHarness) -> None:
    api.services.by_id = {"w1": WEB, "w2": AgentService(id="w2", service="web")}
    api.services.check_by_id = {"a": build_check("a", "warning", "w2")}
    response = await api.get("/v1/agent/health/service/name/web")
    assert (response.status, [item["AggregatedStatus"] for item in response.json()]) == (429, ["passing", "warning"])


@pytest.mark.parametrize(
    ("target", "body", "reason"),
    [
        ("id/nope", '{"AggregatedStatus":"critical","Service":null,"Checks":null}', "ServiceId nope not found"),
        ("id/nope?format=text", '"ServiceId nope not found"', "ServiceId nope not found"),
        ("name/nope", "[]", "ServiceName nope Not Found"),
        ("name/nope?format=text", "ServiceName nope Not Found", "ServiceName nope Not Found"),
    ],
)
async def test_health_of_unknown_service_returns_404(api: ApiHarness, target: str, body: str, reason: str) -> None:
    response = await api.get(f"/v1/agent/health/service/{target}")
    assert (response.status, response.text, response.headers["X-Consul-Reason"]) == (404, body, reason)


@pytest.mark.parametrize(("target", "text"), [("id/", "Missing serviceID"), ("name/", "Missing service Name")])
async def test_health_without_service_name_returns_error(api: ApiHarness, target: str, text: str) -> None:
    response = await api.get(f"/v1/agent/health/service/{target}")
    assert (response.status, response.text) == (400, text)


async def test_json_is_indented_in_dev_mode(api: ApiHarness) -> None:
    api.agent.dev = True
    assert json.loads((await api.get("/v1/agent/services")).text) == {}
    assert (await api.get("/v1/status/peers")).text == '[\n    "127.0.0.1:8300"\n]\n'
