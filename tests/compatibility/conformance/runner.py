"""Execution of the steps of a scenario."""

import base64
import json
import random
import re
import uuid
from typing import Any
from urllib.parse import quote

from tests.framework.agents import background, current_back_end

from .client import Server, query_dns
from .normalizer import Normalizer
from .paths import MISSING, lookup
from .scenario_files import Json

MIN_RETRY_SECONDS = 30
"""Shortest time for `retry_until`, so that a busy machine does not fail a scenario."""
VARIABLE = re.compile(r"\{([A-Za-z][A-Za-z0-9_]*)\}")


class Runner:
    """One run of one scenario. `run` is the start of all its names, which is random by default."""

    def __init__(self, server: Server, run: str = "") -> None:
        self.server = server
        self.token = server.token
        self.values = create_variables(server, self.token, run)
        self.normalizer = Normalizer(server, self.values)
        self.touched: set[str] = set()
        self.missing_values: list[str] = []

    def fill(self, node: Any) -> Any:
        """Replace the variables in all strings. An unknown variable becomes `missing-NAME`."""
        if isinstance(node, str):
            return VARIABLE.sub(lambda matched: self.get_variable(matched[1]), node)
        if isinstance(node, dict):
            return {self.fill(k): self.fill(v) for k, v in node.items()}
        if isinstance(node, list):
            return [self.fill(v) for v in node]
        return node

    def get_variable(self, name: str) -> str:
        """Return the value of a variable. `{x5000}` stands for 5,000 letters."""
        if name not in self.values and re.fullmatch(r"x\d+", name):
            return "x" * int(name[1:])
        return str(self.values.get(name, f"missing-{name}"))

    def run(self, scenario: Json) -> list[Json]:
        """Run every step, clean up, and return the finished responses."""
        responses = []
        try:
            for step in scenario["steps"]:
                responses.append(self.step(step))
        finally:
            self.clean(scenario.get("cleanup", []))
        return self.normalizer.finish(responses)

    def step(self, step: Json) -> Json:
        """Run one step of any kind."""
        current_back_end().sleep(step.get("sleep", 0))
        if "relate" in step:
            return {"request": f"relate {step['relate']}", "holds": self.relate(step["relate"])}
        if "block" in step:
            return self.block(step)
        for at in range(step.get("repeat", 1) - 1):  # only the last response is compared
            self.values["n"] = at
            self.send(step)
        self.values["n"] = step.get("repeat", 1) - 1
        retry = step.get("retry_until")
        limit = max(retry.get("timeout", 0), MIN_RETRY_SECONDS) if retry else 0
        deadline = current_back_end().now() + limit
        while True:
            reply = self.send(step)
            if not retry or self.holds(retry, reply) or current_back_end().now() > deadline:
                break
            current_back_end().sleep(retry.get("every", 0.1))
        return self.store(step, reply)

    def store(self, step: Json, reply: Json) -> Json:
        """Save what the step wants saved and normalize the response."""
        for name, path in step.get("save", {}).items():
            value = lookup(reply, self.fill(path))
            if value is MISSING:
                self.missing_values.append(f"{step.get('do') or step.get('block')}: {name}")
                value = f"missing-{name}"
            self.values[name] = value
        step = {**step, **{k: self.fill(step[k]) for k in ("tolerate", "ignore", "pick", "unordered") if k in step}}
        if "dns" in step:
            return {"request": f"DNS {step['dns']}", **self.normalizer.normalize_dns(reply, step)}
        request = step.get("do") or step["block"]
        path = self.fill(request).split(" ", 1)[1]
        return {"request": request, **self.normalizer.normalize_http(reply, step, path)}

    def send(self, step: Json) -> Json:
        """Send a step's HTTP request or DNS query once."""
        if "dns" in step:
            name, rtype = self.fill(step["dns"]).split()
            return query_dns(
                self.server.http.host, name, rtype, step.get("transport", "udp"), step.get("edns"), step.get("rd", True)
            )
        method, path = self.fill(step.get("do") or step["block"]).split(" ", 1)
        if method not in ("GET", "HEAD", "OPTIONS"):
            self.touched.add(path.split("?")[0].split("/")[2] if path.count("/") > 1 else "")
        headers = dict(self.fill(step.get("headers", {})))
        if "token" in step:
            headers["X-Consul-Token"] = self.fill(step["token"])
        return self.server.http.send(method, path, self.body(step), headers)

    def body(self, step: Json) -> bytes | None:
        """Return the request body of a step."""
        if "array_of" in step:  # the json value that many times, {n} counting
            rows = []
            for number in range(step["array_of"]):
                self.values["n"] = number
                rows.append(self.fill(step["json"]))
            return json.dumps(rows).encode()
        if "json" in step:
            return json.dumps(self.fill(step["json"])).encode()
        if "body" in step:
            return self.fill(step["body"]).encode()
        if "base64" in step:
            return base64.b64decode(step["base64"])
        if "fill" in step:
            return (step["fill"]["text"] * step["fill"]["count"]).encode()
        if "body_from" in step:  # the bytes of an earlier response
            return base64.b64decode(str(self.values.get(step["body_from"], "")))
        return None

    def holds(self, want: Json, reply: Json) -> bool:
        """Return whether a response meets the condition of `retry_until`."""
        if "status" in want and reply.get("status") != want["status"]:
            return False
        if "path" not in want:
            return True
        value = lookup(reply, self.fill(want["path"]))
        if "exists" in want:
            return (value is not MISSING) == want["exists"]
        if value is MISSING:
            return False
        if "equals" in want:
            return value == self.fill(want["equals"])
        if "length" in want:
            return hasattr(value, "__len__") and len(value) == want["length"]
        if "contains" in want:
            text = value if isinstance(value, str) else json.dumps(value)
            return self.fill(want["contains"]) in text
        if "matches" in want:
            return re.search(self.fill(want["matches"]), str(value)) is not None
        return True

    def relate(self, text: str) -> bool | str:
        """Compare two saved integers, for example '{after} > {before}'."""
        matched = re.fullmatch(r"\s*(-?\d+)\s*(<=|>=|==|!=|<|>)\s*(-?\d+)\s*", self.fill(text))
        if not matched:
            return "a value is missing"
        left, right = int(matched[1]), int(matched[3])
        return {
            "<": left < right,
            "<=": left <= right,
            "==": left == right,
            "!=": left != right,
            ">": left > right,
            ">=": left >= right,
        }[matched[2]]

    def block(self, step: Json) -> Json:
        """Start a blocking query, run the steps in `during`, and note what ended the query."""
        result: Json = {}

        def read() -> None:
            result["reply"] = self.send({k: v for k, v in step.items() if k != "during"})
            result["end"] = current_back_end().now()

        path = self.fill(step["block"])
        wait = re.search(r"[?&]wait=(\d+)(ms|s|m)", path)
        scale = {"ms": 0.001, "s": 1, "m": 60}
        wait_seconds = int(wait[1]) * scale[wait[2]] if wait else 300.0
        begin = current_back_end().now()
        reading = background().submit(read)
        current_back_end().sleep(step.get("delay", 0.4))
        first = current_back_end().now()
        starts, inner = [], []
        for other in step.get("during", []):
            current_back_end().sleep(other.get("sleep", 0))
            starts.append(current_back_end().now())
            inner.append(self.step({k: v for k, v in other.items() if k != "sleep"}))
        reading.result()
        reply, end = result["reply"], result["end"]
        if end < first:
            released = "at once"
        elif end - begin >= wait_seconds * 0.97:
            released = "wait ran out"
        else:
            released = f"after write {sum(1 for s in starts if s <= end)}"
        return {**self.store(step, reply), "released": released, "during": inner}

    def clean(self, steps: list[Json]) -> None:
        """Remove what the scenario created."""
        for step in steps:
            current_back_end().sleep(step.get("sleep", 0))
            self.send(step)
        for area in sorted(self.touched, key=lambda name: (name == "acl", name)):
            self.clean_area(area)

    def drop(self, method: str, path: str, body: Json | None = None) -> None:
        """Send one clean-up request."""
        headers = {"X-Consul-Token": self.token} if self.token else {}
        self.server.http.send(method, path, json.dumps(body).encode() if body else None, headers)

    def list_own(self, path: str) -> Any:
        """Return the entries of a list that belong to this scenario."""
        body = self.server.get(path)
        return self.normalizer.keep_own(body) if isinstance(body, (list, dict)) else []

    def clean_area(self, area: str) -> None:
        """Remove this scenario's objects from one part of the API."""
        if area in ("kv", "txn"):
            self.drop("DELETE", f"/v1/kv/{self.values['run']}?recurse")
        if area == "agent":
            for kind, field in (("service", "ServiceID"), ("check", "CheckID")):
                for key in self.list_own(f"/v1/agent/{kind}s"):
                    self.drop("PUT", f"/v1/agent/{kind}/deregister/{quote(key, safe='')}")
                    self.drop("PUT", "/v1/catalog/deregister", {"Node": self.server.node, field: key})
        if area in ("catalog", "txn", "agent", "coordinate"):
            for row in self.list_own("/v1/catalog/nodes"):
                if row["Node"] != self.server.node:
                    self.drop("PUT", "/v1/catalog/deregister", {"Node": row["Node"]})
        if area in ("session", "kv"):
            for row in self.list_own("/v1/session/list"):
                self.drop("PUT", f"/v1/session/destroy/{row['ID']}")
        if area == "query":
            for row in self.list_own("/v1/query"):
                self.drop("DELETE", f"/v1/query/{row['ID']}")
        if area == "config":
            for kind in (
                "service-router",
                "service-splitter",
                "service-resolver",
                "ingress-gateway",
                "terminating-gateway",
                "service-defaults",
            ):
                for row in self.list_own(f"/v1/config/{kind}"):
                    self.drop("DELETE", f"/v1/config/{kind}/{row['Name']}")
        if area == "connect":
            for row in self.list_own("/v1/connect/intentions"):
                self.drop("DELETE", f"/v1/connect/intentions/{row['ID']}")
        if area == "acl" and self.token:
            for kind, key in (
                ("token", "AccessorID"),
                ("role", "ID"),
                ("policy", "ID"),
                ("binding-rule", "ID"),
                ("auth-method", "Name"),
            ):
                plural = {"policy": "policies"}.get(kind, kind + "s")
                for row in self.list_own(f"/v1/acl/{plural}"):
                    if row[key] not in ("00000000-0000-0000-0000-000000000001", "00000000-0000-0000-0000-000000000002"):
                        self.drop("DELETE", f"/v1/acl/{kind}/{row[key]}")


def create_variables(server: Server, token: str | None, run: str = "") -> Json:
    """Return the variables for one run of a scenario: unique names, identifiers and addresses."""
    run = run or "q" + "".join(random.choices("0123456789abcdefghijklmnopqrstuvwxyz", k=7))
    values = {
        "run": run,
        "RUN": run.upper(),
        "node": server.node,
        "dc": server.dc,
        "addr": server.addr,
        "domain": "consul",
        "http": f"{server.http.host}:{server.http.port}",
        "host": server.http.host,
        "port": str(server.http.port),
        "master": token or "",
    }
    if re.fullmatch(r"[\d.]+", server.addr):
        values["raddr"] = ".".join(reversed(server.addr.split(".")))
        values["xaddr"] = "".join(f"{int(p):02x}" for p in server.addr.split("."))
    octets = random.sample(range(100, 250), 6)
    for at in (1, 2, 3):
        ip = [10, octets[at * 2 - 2], octets[at * 2 - 1], 100 + at]
        values[f"ip{at}"] = ".".join(map(str, ip))
        values[f"rip{at}"] = ".".join(map(str, reversed(ip)))
        values[f"xip{at}"] = "".join(f"{p:02x}" for p in ip)
    for at in range(1, 10):
        values[f"uuid{at}"] = str(uuid.uuid4())
    return values
