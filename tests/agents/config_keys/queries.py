"""DNS queries and blocking queries that show the effect of a setting."""

from dnslib import EDNS0, DNSRecord

from tests.framework.agents import Agent, current_back_end

INSTANCES = 30


def register_web(agent: Agent) -> None:
    """Register a service and a prepared query. Only the instance on `node-0` has a warning."""
    for number in range(INSTANCES):
        node = {"Node": f"node-{number}", "Address": f"10.0.0.{number}", "NodeMeta": {"rack": "1"}}
        check = {"Name": "check", "Status": "passing" if number else "warning"}
        agent.http("PUT", "/v1/catalog/register", {**node, "Service": {"Service": "web"}, "Check": check})
    agent.http("POST", "/v1/query", {"Name": "web", "Service": {"Service": "web"}})


def ask_with_edns(agent: Agent, name: str, kind: str = "SRV") -> bytes:
    question = DNSRecord.question(name, kind)
    question.add_ar(EDNS0(udp_len=4096))
    return current_back_end().send_dns(question, agent.address, tcp=False, timeout=30)


def measure_wait(agent: Agent, path: str, wait: str = "") -> float:
    """Return the seconds after which a blocking query without a change returns. `path` ends with `?` or `&`."""
    index, now = agent.status_of("GET", f"/v1/{path}")[1]["X-Consul-Index"], current_back_end().now
    started = now()
    assert agent.status_of("GET", f"/v1/{path}index={index}&wait={wait}", timeout=1200 if wait == "15m" else 30)[0] in (200, 404)
    return now() - started
