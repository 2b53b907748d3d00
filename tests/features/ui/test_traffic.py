"""Holders, second claimants, splits and overrides."""

from playwright.sync_api import expect

from tests.framework.agents import run_agent


def register(agent, service_id, status, **fields):
    check = {"TTL": "1h", "Status": status}
    agent.http("PUT", "/v1/agent/service/register", {"ID": service_id, "Name": service_id[:-2], "Check": check, **fields})


def test_pages_show_holder_claimant_split_and_override(tab, tmp_path):
    tab.expected_failures = ["net::ERR_"]  # The agent stops before the tab is closed.
    with run_agent(tmp_path, "s1", "-dev") as server:
        for service_id, status in (("db-1", "passing"), ("db-2", "critical"), ("db-3", "critical")):
            register(server, service_id, status, Port=5432, Meta={"exclusive": "true"})
        register(server, "shop-1", "passing", Port=80, Tags=["blue"])
        server.http("PUT", "/v1/agent/service/override/shop-1", {"Weight": 5})
        splits = [{"Tags": ["blue"], "Weight": 0}, {"Tags": ["green"], "Weight": 10}]
        server.http("POST", "/v1/query", {"Name": "canary", "Service": {"Service": "shop", "Splits": splits}})
        tab.open(server, "dc1/services")
        expect(tab.rows).to_contain_text(["db3 instancesheld by db-1 on s1", "shop1 instance1 override, blue"])
        expect(tab.sentence).to_have_text("1 split has a part without healthy instances.")
        tab.expect_text("canary splits shop as blue=0 green=10, but no part with a weight has a healthy instance.")
        tab.open(server, "dc1/services/shop")
        tab.expect_text("Overridesshop-1 on s1-weight=5")
        tab.expect_text("Splitscanary splits shop")
        tab.open(server, "dc1/services/db")
        expect(tab.sentence).to_have_text("db: db-1 on s1 holds the name.")
        tab.expect_text("Standby2")
        server.http("PUT", "/v1/agent/check/pass/service:db-2")
        tab.expect_text("Second claimant")
        tab.check_accessibility()
        tab.press("g", "s")
        expect(tab.sentence).to_contain_text("1 service is degraded.")
        expect(tab.rows.first).to_contain_text("Second claimant")
