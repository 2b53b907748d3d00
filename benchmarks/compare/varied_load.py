"""Spreads requests evenly over 100,000 keys and 1,000 services of 10 instances. Needs wrk and dnsperf.

In the jobs whose names end in _churn, a writer changes up to 100 checks and 100 keys a second meanwhile.

With --hardened, the servers have the settings that `discovery init` writes: mTLS, gossip encryption, ACLs and metrics, and for
discovery also callers and the history. wrk uses HTTPS and a token with a policy, but cannot present a client certificate. DNS,
the writer and the preparation use the agents' default token, without TLS.
"""

import contextlib
import http.client
import json
import random
import re
import threading
import time
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from pathlib import Path

from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.certificates import Ca
from tests.framework.waiting import until

from benchmarks.support.measuring import Load
from discovery.cli.init.recommended_config import Cluster, format_configuration

from .comparison import Run, compare, create_parser
from .jobs import HTTPS_PORT, Job, add_job_options, create_dns_job, create_http_job, run_jobs
from .servers import Servers

KEYS, SERVICES, INSTANCES, NODES = 100_000, 1000, 10, 500
ADMIN_TOKEN = "5d6f1c0e-7a52-4b0c-9d0e-3f1b2a4c6e80"
RULES = 'key_prefix "data/" { policy = "write" } service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'
HARDENED = f"""
ports {{ https = {HTTPS_PORT} }} verify_incoming_rpc = true verify_outgoing = true verify_server_hostname = true
acl {{ enabled = true default_policy = "deny" tokens {{ master = "{ADMIN_TOKEN}" default = "{ADMIN_TOKEN}" }} }}
encrypt = "{b64encode(bytes(range(32))).decode()}"
"""
_SET_BY_BENCHMARK = "datacenter domain data_dir retry_join bind_addr server bootstrap_expect addresses ports tls acl performance"
"""Settings from `init` that depend on the machine, or that `HARDENED` and `Servers` have in a form that both programs accept."""
_UNKNOWN_TO_CONSUL = "backup callers history dns_config ui_config"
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
# wrk cannot follow the index of a key. So each request creates a new key, and every comparison succeeds.
CHECK_AND_SET = """
local body, count = string.rep("0123456789abcdef", 4), 0
function request()
  count = count + 1
  return wrk.format("PUT", "/v1/kv/data/new-" .. count .. "?cas=0", nil, body)
end
"""
TRANSACTION = """
math.randomseed(10)
function request()
  local ops = {}
  for i = 1, 8 do ops[i] = '{"KV":{"Verb":"set","Key":"data/' .. math.random(0, %d) .. '","Value":"MDEyMw=="}}' end
  return wrk.format("PUT", "/v1/txn", nil, "[" .. table.concat(ops, ",") .. "]")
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


def count_data(run: Run) -> tuple[int, int]:
    """Return the numbers of keys and services."""
    return KEYS // run.options.shrink, SERVICES // run.options.shrink


def fill(run: Run, leader: Agent) -> None:
    keys, services = count_data(run)
    started = time.monotonic()
    for first in range(0, keys, 64):
        operations = [build_key_operation(number, b"0123456789abcdef" * 4) for number in range(first, min(first + 64, keys))]
        leader.http("PUT", "/v1/txn", operations, timeout=30)
    run.add("s to write the keys", time.monotonic() - started)
    started = time.monotonic()
    for service in range(services):
        for first in range(0, INSTANCES, 5):
            operations = [each for instance in range(first, first + 5) for each in build_instance_operations(service, instance)]
            leader.http("PUT", "/v1/txn", operations, timeout=30)
    run.add("s to register the instances", time.monotonic() - started)


def change_until(run: Run, leader: Agent, stop: threading.Event) -> int:
    """Change a random check and a random key in each transaction. Return the number of transactions."""
    generator, count = random.Random(3), 0
    keys, services = count_data(run)
    with contextlib.closing(http.client.HTTPConnection(leader.address, HTTP_PORT, timeout=30)) as connection:
        while not stop.wait(0.01):
            count += 1
            service, instance = generator.randrange(services), generator.randrange(INSTANCES)
            check = build_instance_operations(service, instance, generator.choice(["passing", "warning"]), str(count))[-1]
            connection.request("PUT", "/v1/txn", json.dumps([check, build_key_operation(generator.randrange(keys), b"x")]))
            response = connection.getresponse()
            body = response.read()
            if response.status != 200:
                raise OSError(f"a change failed: {body!r}")
    return count


def run_with_changes(run: Run, leader: Agent, name: str, job: Job, seconds: int) -> Load:
    stop = threading.Event()
    with ThreadPoolExecutor() as executor:
        changes = executor.submit(change_until, run, leader, stop)
        try:
            load = job(seconds)
        finally:
            stop.set()
    run.add(f"{name}_churn: changes per second", changes.result() / seconds)
    return load


def harden(run: Run, role: str = "server") -> str:
    """Return the settings that `init` writes for a `server` or `client`. The first call creates the certificates."""
    omitted = _SET_BY_BENCHMARK.split() + (_UNKNOWN_TO_CONSUL.split() if run.system == "consul" else [])
    written = format_configuration(Cluster(("127.0.0.1",), backup_dir=str(run.directory / "backups")), role)
    kept = re.sub(rf"(?ms)^(?:{'|'.join(omitted)}) +(?:=[^\n]*|\{{.*?^\}})$", "", written)
    return f"{HARDENED} {create_certificates(run.directory)}\n{kept}"


@cache
def create_certificates(directory: Path) -> str:
    ca = Ca(directory)
    certificate, key = ca.issue("server", "server.dc1.consul")
    return f'ca_file = "{ca.file}" cert_file = "{certificate}" key_file = "{key}"'


def create_token(leader: Agent, rules: str = RULES) -> str:
    until(lambda: leader.http("PUT", "/v1/acl/policy", {"Name": "load", "Rules": rules}), "the ACL system")
    return str(leader.http("PUT", "/v1/acl/token", {"Policies": [{"Name": "load"}]})["SecretID"])


def measure(run: Run) -> None:
    """Run the jobs. With --audit, run them again with the audit log, and compare both with the same figures of Consul."""

    def add_audited(figure: str, value: float) -> None:
        run.add(f"audit log: {figure}", value)

    def add_both(figure: str, value: float) -> None:
        run.add(figure, value)
        add_audited(figure, value)

    settings = harden(run) if run.options.hardened else ""
    measure_servers(run._replace(add=add_both) if run.options.audit and run.system == "consul" else run, settings)
    if run.options.audit and run.system == "discovery":
        (run.directory / "audited").mkdir()
        measure_servers(
            run._replace(add=add_audited, directory=run.directory / "audited"), f"{settings} audit {{ enabled = true }}"
        )


def measure_servers(run: Run, settings: str) -> None:
    keys, services = count_data(run)
    with Servers(run.system, run.program, run.directory, settings=settings) as servers:
        servers.start()
        token = create_token(servers.find_leader()) if run.options.hardened else ""
        create_job = partial(create_http_job, token=token, port=HTTPS_PORT if token else HTTP_PORT)
        fill(run, servers.find_leader())
        leader, follower = servers.find_leader(), servers.find_follower()
        count = run.options.connections
        names = (f"svc-{number * 7919 % services}.service.consul" for number in range(services))
        jobs = {
            f"kv_get_spread_c{count}": create_job(leader, count, script=GET % ("/v1/kv/data/", keys - 1, "")),
            "kv_get_spread_follower_stale": create_job(follower, count, script=GET % ("/v1/kv/data/", keys - 1, "?stale")),
            f"kv_mixed_90_10_c{count}": create_job(leader, count, script=MIXED % (keys - 1)),
            f"kv_cas_c{count}": create_job(leader, count, script=CHECK_AND_SET),
            f"txn_8_sets_c{count}": create_job(leader, count, script=TRANSACTION % (keys - 1)),
            f"health_spread_c{count}": create_job(
                leader, count, script=GET % ("/v1/health/service/svc-", services - 1, "?passing")
            ),
            "dns_spread": create_dns_job(leader, "".join(f"{name} SRV\n{name} A\nv1.{name} A\n" for name in names)),
            "catalog_services_c16": create_job(leader, 16, path="/v1/catalog/services"),
        }
        for name in (f"kv_get_spread_c{count}", f"health_spread_c{count}", "dns_spread", "catalog_services_c16"):
            jobs[f"{name}_churn"] = partial(run_with_changes, run, leader, name, jobs[name])
        run_jobs(run, servers, jobs)


def main() -> None:
    parser = create_parser(__doc__, rounds=2)
    add_job_options(parser, seconds=4)
    parser.add_argument("--hardened", action="store_true", help="The settings that `discovery init` writes.")
    parser.add_argument("--audit", action="store_true", help="Further run of discovery, with the audit log.")
    parser.add_argument("--shrink", type=int, default=1, help="Divisor for the numbers of keys and services.")
    parser.add_argument("--connections", type=int, default=64, help="Number of connections of wrk.")
    compare(parser.parse_args(), measure)


if __name__ == "__main__":
    main()
