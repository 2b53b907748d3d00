"""Sends the same few requests again and again to three servers of Consul, etcd and discovery. Needs wrk and dnsperf.

Prints the medians of rate, p99 and CPU time per request. The last job, `failover`, kills the leader.
"""

import time

from .comparison import Run, compare, create_parser
from .jobs import Job, add_job_options, create_dns_job, create_http_job, run_jobs
from .servers import ETCD_PORT, Servers, time_until

CONNECTIONS = (1, 16, 64, 256)
PUT = """
local n, id, next_id = 0, 0, 0
function setup(thread) thread:set("id", next_id); next_id = next_id + 1 end
function request()
  n = n + 1
  return wrk.format("PUT", "/v1/kv/bench/" .. id .. "/" .. (n % 10000), nil, string.rep("0123456789abcdef", 4))
end
"""
REGISTER = """
local n = 0
function request()
  n = n + 1
  local i = n % 1000
  return wrk.format("PUT", "/v1/catalog/register", {["Content-Type"] = "application/json"},
    '{"Node":"reg-' .. i .. '","Address":"10.1.' .. (i % 250) .. '.1","Service":{"ID":"api' .. i ..
    '","Service":"api","Port":' .. (8000 + n % 1000) .. '}}')
end
"""
ETCD_PUT = """
local value = string.rep("MDEyMzQ1Njc4OWFi", 5) .. "Y2RlZg=="
function request()
  return wrk.format("POST", "/v3/kv/put", {["Content-Type"] = "application/json"},
    '{"key":"YmVuY2gvMC8w","value":"' .. value .. '"}')
end
"""


def prepare_jobs(servers: Servers) -> dict[str, Job]:
    """Write the data that the jobs read, and return the jobs."""
    leader, follower = servers.find_leader(), servers.find_follower()
    if servers.is_etcd:
        return {f"kv_put_c{count}": create_http_job(leader, count, script=ETCD_PUT, port=ETCD_PORT) for count in CONNECTIONS}
    for number in range(10):
        service = {"ID": f"web{number}", "Service": "web", "Port": 8000 + number, "Tags": ["v1", "primary"]}
        check = {"CheckID": f"service:web{number}", "Name": "up", "Status": "passing", "ServiceID": f"web{number}"}
        node = {"Node": f"n{number}", "Address": f"10.0.0.{number + 1}"}
        leader.http("PUT", "/v1/catalog/register", {**node, "Service": service, "Check": check})
    leader.put("bench/0/5", b"0123456789abcdef" * 4)
    follower.wait_for_value("bench/0/5", b"0123456789abcdef" * 4)
    return {
        **{f"kv_put_c{count}": create_http_job(leader, count, script=PUT) for count in CONNECTIONS},
        "kv_put_follower_c64": create_http_job(follower, 64, script=PUT),
        "kv_get_c64": create_http_job(leader, 64, path="/v1/kv/bench/0/5"),
        "kv_get_stale_c64": create_http_job(follower, 64, path="/v1/kv/bench/0/5?stale"),
        "kv_get_consistent_c64": create_http_job(leader, 64, path="/v1/kv/bench/0/5?consistent"),
        "register_c64": create_http_job(leader, 64, script=REGISTER),
        "health_service_c64": create_http_job(leader, 64, path="/v1/health/service/web?passing"),
        "dns_srv": create_dns_job(leader, "web.service.consul SRV\n"),
        "dns_a": create_dns_job(leader, "web.service.consul A\n"),
    }


def measure(run: Run) -> None:
    with Servers(run.system, run.program, run.directory) as servers:
        started = time.monotonic()
        servers.start()
        run.add("s until all servers are ready", time.monotonic() - started)
        run_jobs(run, servers, prepare_jobs(servers))
        if not servers.is_etcd and "failover".startswith(run.options.only):
            survivor = servers.find_follower()
            servers.find_leader().kill()
            seconds = time_until(lambda: survivor.http("PUT", "/v1/kv/bench/failover", b"1", timeout=2), 60, 0.02)
            run.add("failover: s until the next write", seconds)


def main() -> None:
    parser = create_parser(__doc__, ("consul", "etcd"), rounds=3)
    add_job_options(parser, seconds=5)
    compare(parser.parse_args(), measure)


if __name__ == "__main__":
    main()
