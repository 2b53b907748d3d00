"""Spreads requests evenly over 100,000 keys and 1,000 services of 10 instances. Needs wrk and dnsperf.

In the jobs whose names end in _churn, a writer changes up to 100 checks and 100 keys a second meanwhile.
"""

import contextlib
import http.client
import json
import random
import threading
import time
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from tests.cluster.agents import HTTP_PORT, Agent

from benchmarks.measuring import Load

from .comparison import Run, compare, create_parser
from .jobs import Job, add_job_options, create_dns_job, create_http_job, run_jobs
from .servers import Servers

KEYS, SERVICES, INSTANCES, NODES = 100_000, 1000, 10, 500
GET = """
math.randomseed(7)
function request() return wrk.format("GET", "%s" .. math.random(0, %d) .. "%s") end
"""
MIXED = """
math.randomseed(8)
local body = string.rep("0123456789abcdef", 4)
function request()
  local path = "/v1/kv/data/" .. math.random(0, %d)
  if math.random(1, 10) == 1 then return wrk.format("PUT", path, nil, body) end
  return wrk.format("GET", path)
end
"""
TRANSACTION = """
math.randomseed(10)
function request()
  local ops = {}
  for i = 1, 8 do ops[i] = '{"KV":{"Verb":"set","Key":"data/' .. math.random(0, %d) .. '","Value":"MDEyMw=="}}' end
  return wrk.format("PUT", "/v1/txn", {["Content-Type"] = "application/json"}, "[" .. table.concat(ops, ",") .. "]")
end
"""


def build_key_operation(number: int, value: bytes) -> object:
    return {"KV": {"Verb": "set", "Key": f"data/{number}", "Value": b64encode(value).decode()}}


def build_instance_operations(service: int, instance: int, status: str = "passing", output: str = "") -> list[object]:
    """Return the operations of a transaction that set the node, the service and the check of an instance."""
    node, identifier = f"host-{(service * INSTANCES + instance) % NODES}", f"svc-{service}-{instance}"
    definition = {"ID": identifier, "Service": f"svc-{service}", "Port": 8000 + instance, "Tags": ["v1"]}
    check = {"Node": node, "CheckID": f"c-{service}-{instance}", "Name": "up", "ServiceID": identifier}
    return [
        {"Node": {"Verb": "set", "Node": {"Node": node, "Address": f"10.1.{instance}.{service % 250}"}}},
        {"Service": {"Verb": "set", "Node": node, "Service": definition}},
        {"Check": {"Verb": "set", "Check": {**check, "Status": status, "Output": output}}},
    ]


def fill(run: Run, leader: Agent) -> None:
    started = time.monotonic()
    for first in range(0, KEYS, 64):
        operations = [build_key_operation(number, b"0123456789abcdef" * 4) for number in range(first, min(first + 64, KEYS))]
        leader.http("PUT", "/v1/txn", operations, timeout=30)
    run.add("s to write the keys", time.monotonic() - started)
    started = time.monotonic()
    for service in range(SERVICES):
        for first in range(0, INSTANCES, 5):
            operations = [each for instance in range(first, first + 5) for each in build_instance_operations(service, instance)]
            leader.http("PUT", "/v1/txn", operations, timeout=30)
    run.add("s to register the instances", time.monotonic() - started)


def change_until(leader: Agent, stop: threading.Event) -> int:
    """Change a random check and a random key in each transaction. Return the number of transactions."""
    generator, count = random.Random(3), 0
    with contextlib.closing(http.client.HTTPConnection(leader.address, HTTP_PORT, timeout=30)) as connection:
        while not stop.wait(0.01):
            count += 1
            service, instance = generator.randrange(SERVICES), generator.randrange(INSTANCES)
            check = build_instance_operations(service, instance, generator.choice(["passing", "warning"]), str(count))[-1]
            connection.request("PUT", "/v1/txn", json.dumps([check, build_key_operation(generator.randrange(KEYS), b"x")]))
            response = connection.getresponse()
            body = response.read()
            if response.status != 200:
                raise OSError(f"a change failed: {body!r}")
    return count


def run_with_changes(run: Run, leader: Agent, name: str, job: Job, seconds: int) -> Load:
    stop = threading.Event()
    with ThreadPoolExecutor() as executor:
        changes = executor.submit(change_until, leader, stop)
        try:
            load = job(seconds)
        finally:
            stop.set()
    run.add(f"{name}_churn: changes per second", changes.result() / seconds)
    return load


def measure(run: Run) -> None:
    with Servers(run.system, run.program, run.folder) as servers:
        servers.start()
        fill(run, servers.find_leader())
        leader, follower = servers.find_leader(), servers.find_follower()
        names = (f"svc-{number * 7919 % SERVICES}.service.consul" for number in range(SERVICES))
        jobs = {
            "kv_get_spread_c64": create_http_job(leader, 64, script=GET % ("/v1/kv/data/", KEYS - 1, "")),
            "kv_get_spread_follower_stale": create_http_job(follower, 64, script=GET % ("/v1/kv/data/", KEYS - 1, "?stale")),
            "kv_mixed_90_10_c64": create_http_job(leader, 64, script=MIXED % (KEYS - 1)),
            "txn_8_sets_c64": create_http_job(leader, 64, script=TRANSACTION % (KEYS - 1)),
            "health_spread_c64": create_http_job(leader, 64, script=GET % ("/v1/health/service/svc-", SERVICES - 1, "?passing")),
            "dns_spread": create_dns_job(leader, "".join(f"{name} SRV\n{name} A\nv1.{name} A\n" for name in names)),
            "catalog_services_c16": create_http_job(leader, 16, path="/v1/catalog/services"),
        }
        for name in ("kv_get_spread_c64", "health_spread_c64", "dns_spread", "catalog_services_c16"):
            jobs[f"{name}_churn"] = partial(run_with_changes, run, leader, name, jobs[name])
        run_jobs(run, servers, jobs)


def main() -> None:
    parser = create_parser(__doc__, rounds=2)
    add_job_options(parser, seconds=4)
    compare(parser.parse_args(), measure)


if __name__ == "__main__":
    main()
