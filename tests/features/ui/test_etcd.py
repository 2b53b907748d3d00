"""Pages of etcd's keys and leases."""

import base64
import json
import urllib.request
from pathlib import Path

from playwright.sync_api import expect

from tests.framework.agents import Agent, run_agent
from tests.framework.features.etcd.helpers import ETCD_PORT, etcd_flag
from tests.framework.waiting import TIMEOUT_SECONDS, until

from .browser import Tab

_HOSTILE = b'/app/<b>"__proto__" &?#%\xc3\xa9\xff'


def call_etcd(server: Agent, path: str, body: object) -> bytes:
    url = f"http://{server.address}:{ETCD_PORT}/v3/{path}"
    with urllib.request.urlopen(url, json.dumps(body).encode(), timeout=TIMEOUT_SECONDS) as response:
        return response.read()


def describe_put(key: bytes, value: bytes, lease: int = 0) -> dict[str, object]:
    return {"key": base64.b64encode(key).decode(), "value": base64.b64encode(value).decode(), "lease": lease}


def fill_etcd(server: Agent) -> None:
    until(lambda: call_etcd(server, "lease/grant", {"ID": 0xABC, "TTL": 3600}), "etcd's API")
    for value in (b'{"size":10}', b'{"size":20}'):
        call_etcd(server, "kv/put", describe_put(_HOSTILE, value, 0xABC))
    for first in (0, 105):
        puts = [{"request_put": describe_put(b"job-%03d" % number, b"queued")} for number in range(first, first + 105)]
        call_etcd(server, "kv/txn", {"success": puts})


def test_one_line_tells_how_to_enable_etcd(tab: Tab, agent: Agent) -> None:
    tab.open(agent, "dc1/settings")
    expect(tab.page.get_by_label("Main").get_by_role("link")).to_have_text(["Services", "Nodes", "Keys", "Cluster", "Mesh"])
    tab.open(agent, "dc1/etcd")
    tab.expect_text("etcd's API is off.", "etcd { enabled = true }")


def test_keys_and_leases_can_be_read_until_etcd_requires_a_login(tab: Tab, agent: Agent, tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-dev", "-log-level=info", etcd_flag()) as server:
        fill_etcd(server)
        assert server.http("GET", "/v1/agent/members")[0]["Tags"]["etcd"] == "1"
        tab.open(server, "dc1/settings")
        tab.page.get_by_role("link", name="etcd").click()
        expect(tab.sentence).to_have_text("etcd has 211 keys.")
        tab.page.get_by_role("link", name="Next page").click()
        expect(tab.names.first).to_have_text("job-199")
        tab.check_accessibility()
        tab.page.get_by_label("Search names").fill("PROTO")
        tab.names.filter(has_text="__proto__").click()
        expect(tab.sentence).to_have_text(r'/app/<b>"__proto__" &?#%é\xff')
        tab.expect_text('"size": 20')
        tab.page.locator(".etcd-revisions a").last.click()
        tab.expect_text("Earlier version 1 of 2", '"size": 10')
        tab.page.get_by_role("link", name="Hex").click()
        tab.expect_text("7b 22 73")
        tab.check_accessibility()
        tab.press("g", "e")
        tab.page.get_by_role("link", name="Leases").click()
        tab.expect_text("of 1 h left")
        tab.page.get_by_role("link", name="0000000000000abc").click()
        expect(tab.names).to_contain_text(["__proto__"])
        expect(tab.names).to_have_count(1)

        call_etcd(server, "auth/user/add", {"name": "root", "options": {"no_password": True}})
        call_etcd(server, "auth/role/add", {"name": "root"})
        call_etcd(server, "auth/user/grant", {"user": "root", "role": "root"})
        call_etcd(server, "auth/enable", {})
        for target in ("keys", "keys?stale", "value?key=job-000", "leases"):
            assert server.status_of("GET", f"/v1/internal/etcd/{target}")[0] == 403
        tab.expected_failures.append("403")
        tab.press("g", "e")
        tab.expect_text("etcd's API requires a login or a client certificate")
        expect(tab.names).to_have_count(0)
        # Queries of an open page would fail when the server stops.
        tab.open(agent, "settings")
