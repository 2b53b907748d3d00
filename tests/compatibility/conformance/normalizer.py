"""Normalization of responses: placeholders replace all that differs between runs. README.md lists the rules."""

import hashlib
import json
import re
from typing import Any

from .client import Server
from .paths import DROP, MISSING, collect, lookup, parse_path, rewrite
from .scenario_files import Json

UUID = re.compile(r"\b[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}\b")
TIME = re.compile(r"\b\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?(?:Z|[+-]\d\d:\d\d)")
# What follows these words is the decoder's or the parser's own wording.
DETAIL = re.compile(
    r"(Request decode failed: |Failed to parse body: |Failed to decode request body: "
    r"|Error parsing autopilot config: "
    r"|Failed to create boolean expression evaluator: |Error decoding [a-z ]*: "
    r"|Invalid (?:node|service|tag) filter: error parsing regexp: "
    r"|Session TTL '[^']*' invalid: |Bad DNS TTL '[^']*': "
    r"|(?:Token|Role|Policy|BindingRule|AuthMethod) decoding failed: ).+",
    re.S,
)
INDEX_TEXT = re.compile(r"(\b(?:modify |reset )?index:? )\d+")
HASH = re.compile(r"[0-9a-f]{8,64}")
BASE64 = re.compile(r"[A-Za-z0-9+/]{16,}={0,2}")
INDEX_FIELDS = {"CreateIndex", "ModifyIndex"}
COUNTER_FIELDS = {"LTime", "LastContact", "LastIndex", "LastTerm", "Index"}
FLOAT_FIELDS = {"Vec", "Error", "Adjustment", "Height"}
MARK = "\x00"
MARKED = re.compile("\x00([ui]):([^\x00]*)\x00")

# Lists whose order the API does not promise, by path.
UNORDERED = [
    (re.compile(r"^/v1/session/(list|node|info)"), ["body"]),
    (re.compile(r"^/v1/catalog/services$"), ["body.*"]),
    (re.compile(r"^/v1/catalog/(nodes|datacenters)"), ["body"]),
    (re.compile(r"^/v1/catalog/(service|connect)/"), ["body"]),
    (re.compile(r"^/v1/catalog/node-services/"), ["body.Services"]),
    (re.compile(r"^/v1/health/(node|checks|state)/"), ["body"]),
    (re.compile(r"^/v1/(internal/ui|health)/"), ["body", "body[*].Checks"]),
    (re.compile(r"^/v1/query/.*/execute"), ["body.Nodes", "body.Nodes[*].Checks"]),
    (re.compile(r"^/v1/query"), ["body"]),
    (re.compile(r"^/v1/agent/members"), ["body"]),
    (re.compile(r"^/v1/agent/health/"), ["body", "body[*].Checks", "body.Checks"]),
    (re.compile(r"^/v1/acl/"), ["body", "body.Policies", "body.Roles", "body.ServiceIdentities", "body[*].Policies"]),
    (re.compile(r"^/v1/(config|coordinate|status/peers)"), ["body"]),
    (re.compile(r"^/v1/operator/raft"), ["body.Servers"]),
]


class Normalizer:
    """Converter of the responses of one scenario into a form that is the same in every run.

    One object serves all steps, so that an identifier or an index gets the same placeholder each time.
    """

    def __init__(self, server: Server, values: Json) -> None:
        self.start_index = server.start_index
        self.node, self.node_id = server.node, server.node_id
        self.uuids: dict[str, str] = {}
        self.indexes: set[int] = set()
        self.mine = [
            values["run"],
            values["RUN"],
            *(values[f"ip{n}"] for n in (1, 2, 3)),
            *(values[f"uuid{n}"] for n in range(1, 10)),
        ]
        self.replacements: list[tuple[re.Pattern[str], str]] = []
        for name in ("run", "RUN"):
            self.replace(re.escape(values[name]), f"<{name}>")
        for name in ("ip1", "ip2", "ip3"):
            self.replace(bounded(values[name]), f"<{name}>")
            self.replace(bounded(values["r" + name]), f"<r{name}>")
            self.replace(re.escape(values["x" + name]), f"<x{name}>")
        # Consul uses a released virtual IP again at once, so its recordings always have the first one.
        self.replace(r"\b240\.0\.\d+\.\d+\b", "240.0.0.1")
        if values.get("master"):
            self.replace(re.escape(values["master"]), "<master>")
        if server.node_id:
            self.replace(re.escape(server.node_id), "<node-id>")
        addr = server.addr
        for own in dict.fromkeys((addr, server.http.host)):
            self.replace(bounded(own) + r":\d+", "<addr>:<port>")
            self.replace(bounded(own), "<addr>")
        if re.fullmatch(r"[\d.]+", addr):
            self.replace(bounded(".".join(reversed(addr.split(".")))), "<raddr>")
            self.replace("".join(f"{int(p):02x}" for p in addr.split(".")), "<xaddr>")
        self.replace(r"(?<![\w-])" + re.escape(server.node) + r"(?![\w-])", "<node>")
        if server.product_version:
            self.replace(bounded(server.product_version), "<version>")

    def replace(self, pattern: str, text: str) -> None:
        """Add one replacement; earlier ones win."""
        self.replacements.append((re.compile(pattern), text))

    def text(self, value: str) -> str:
        """Replace run tokens, server facts, uuids and times inside a string."""
        for pattern, text in self.replacements:
            value = pattern.sub(text, value)
        value = UUID.sub(lambda matched: f"{MARK}u:{matched[0]}{MARK}", value)
        value = TIME.sub("<time>", value)
        value = INDEX_TEXT.sub(r"\1<n>", value)
        return DETAIL.sub(r"\1<detail>", value)

    def tree(self, node: Any, field: str = "") -> Any:
        """Normalize a JSON value, with indexes and uuids left as marks."""
        if isinstance(node, dict):
            out = {
                self.text(k): self.tree(v, k) for k, v in node.items() if not (k in INDEX_FIELDS and self.is_server_record(node))
            }
            if len(out) < len(node):
                out.update({k: "<idx:start>" for k in INDEX_FIELDS if k in node})
            return out
        if isinstance(node, list):
            return [self.tree(v, field) for v in node]
        if isinstance(node, str):
            if field == "LocalServiceAddress":  # 127.0.0.1 by default, not our address
                return node
            if (field == "ContentHash" and HASH.fullmatch(node)) or (field == "Hash" and BASE64.fullmatch(node)):
                return "<hash>"
            return self.text(node)
        if isinstance(node, bool) or node is None:
            return node
        if field in INDEX_FIELDS and isinstance(node, int):
            if node == 0:
                return 0
            if node <= self.start_index:
                return "<idx:start>"
            self.indexes.add(node)
            return f"{MARK}i:{node}{MARK}"
        if field == "Hash" and isinstance(node, int):  # config entries of later releases
            return "<hash>" if node else 0
        if field in COUNTER_FIELDS and isinstance(node, int):
            return "<n>" if node else 0
        if field in FLOAT_FIELDS:
            return float(node)
        return node

    def is_server_record(self, node: Json) -> bool:
        """Return whether this is the server's own node or its `serfHealth` check, which it may still be writing."""
        if node.get("CheckID") == "serfHealth":
            return node.get("Node") == self.node
        return bool(self.node_id) and node.get("ID") == self.node_id and "ServiceID" not in node

    def masked(self, node: Any) -> str:
        """Return a sort key in which known UUIDs have their number, and new UUIDs and indexes are hidden."""
        text = json.dumps(node, sort_keys=True)
        return re.sub(
            r"\\u0000([ui]):([^\\]*)\\u0000",
            lambda matched: self.uuids.get(matched[2], "<uuid:?>") if matched[1] == "u" else "<idx>",
            text,
        )

    def number(self, node: Any) -> None:
        """Give uuids their numbers in the order in which they appear."""
        if isinstance(node, dict):
            for key in sorted(node, key=lambda k: self.masked([k, node[k]])):
                self.number(key)
                self.number(node[key])
        elif isinstance(node, list):
            for item in node:
                self.number(item)
        elif isinstance(node, str):
            for kind, value in MARKED.findall(node):
                if kind == "u" and value not in self.uuids:
                    self.uuids[value] = f"<uuid:{len(self.uuids) + 1}>"

    def finish(self, node: Any, ranks: dict[int, int] | None = None) -> Any:
        """Replace the marks by placeholders once every step has been seen."""
        if ranks is None:
            ranks = {value: at + 1 for at, value in enumerate(sorted(self.indexes))}
        if isinstance(node, dict):
            return {self.finish(k, ranks): self.finish(v, ranks) for k, v in node.items()}
        if isinstance(node, list):
            return [self.finish(v, ranks) for v in node]
        if isinstance(node, str):
            return MARKED.sub(
                lambda matched: (
                    self.uuids.get(matched[2], "<uuid:?>") if matched[1] == "u" else f"<idx:{ranks.get(int(matched[2]), '?')}>"
                ),
                node,
            )
        return node

    def is_in_scenario(self, item: Any) -> bool:
        """Return whether an item has a name, address or identifier of this scenario."""
        text = json.dumps(item)
        return any(word in text for word in self.mine) or any(known in text for known in self.uuids)

    def normalize_http(self, reply: Json, step: Json, path: str) -> Json:
        """Return the recorded form of an HTTP response."""
        if "error" in reply:
            return {"error": "no HTTP answer"}
        mode = step.get("compare", "full")
        out: Json = {"status": reply["status"], "headers": {k: self.header(k, v) for k, v in sorted(reply["header"].items())}}
        out["headers"] = hide_fields({"header": out["headers"]}, step)["header"]
        if mode == "status":
            return out
        body, kind = reply["body"], reply["kind"]
        if mode == "text" and kind == "json":
            body, kind = reply["raw"].decode("utf-8", "replace"), "text"
        if mode == "digest" or (kind != "json" and len(reply["raw"]) > 8192):
            out["kind"] = "digest"
            out["body"] = {"bytes": len(reply["raw"]), "sha256": hashlib.sha256(reply["raw"]).hexdigest()}
            return out
        if mode == "count":
            out["kind"] = kind
            if step.get("mine") and isinstance(body, (list, dict)):
                body = self.keep_own(body)
            out["body"] = {"count": len(body) if isinstance(body, (list, dict)) else None}
            return out
        if step.get("mine") and isinstance(body, (list, dict)):
            body = self.keep_own(body)
        holder = {"header": out["headers"], "body": body}
        if "pick" in step:
            holder["body"] = self.picked(holder, step, path)
        if mode == "shape":
            holder["body"] = shape(holder["body"])
        holder = hide_fields(holder, step)
        out["headers"] = holder["header"]
        body = self.tree(holder.get("body"))
        out["kind"] = kind
        out["body"] = self.sorted_lists(body, step, path)
        self.number(out["body"])
        return out

    def keep_own(self, body: Any) -> Any:
        """Keep the list items or map entries that belong to this scenario."""
        if isinstance(body, list):
            return [item for item in body if self.is_in_scenario(item)]
        return {k: v for k, v in body.items() if self.is_in_scenario([k, v])}

    def picked(self, holder: Json, step: Json, path: str) -> Json:
        """Return only the parts that a step names. `[*]` gives the list of all values."""
        out, unordered_paths = {}, self.unordered_paths(step, path)
        for location in step["pick"]:
            if "*" not in location:
                value = lookup(holder, location)
                if value is not MISSING:
                    out[location] = value
                continue
            values = collect(holder, parse_path(location))
            if location.split("[*]")[0] in unordered_paths:
                values.sort(key=lambda v: json.dumps(self.text(v) if isinstance(v, str) else v))
            out[location] = values
        return out

    @staticmethod
    def unordered_paths(step: Json, path: str) -> set[str]:
        """Return the paths of the lists whose order has no meaning."""
        if step.get("ordered"):
            return set()
        bare = path.split("?", 1)[0]
        unordered_paths = set(step.get("unordered", []))
        for pattern, paths in UNORDERED:
            if pattern.match(bare):
                unordered_paths.update(p for p in paths if not (p == "body" and "near=" in path))
        return unordered_paths

    def sorted_lists(self, body: Any, step: Json, path: str) -> Any:
        """Sort the lists whose order carries no meaning."""
        holder = {"body": body}
        for location in sorted(self.unordered_paths(step, path), key=lambda s: -s.count("[")):
            holder = rewrite(
                holder, parse_path(location), lambda value: sorted(value, key=self.masked) if isinstance(value, list) else value
            )
        return holder["body"]

    def header(self, name: str, value: str) -> str:
        """Replace indexes, ages and contact times with placeholders."""
        if name == "X-Consul-Contenthash" and HASH.fullmatch(value):
            return "<hash>"
        if name in ("X-Consul-Index", "X-Consul-Lastcontact", "Age"):
            if value == "0" and name != "Age":
                return "0"
            word = "index" if name == "X-Consul-Index" else "n"
            return f"<{word}>" if value.isdigit() else f"<not a number: {value}>"
        return self.text(value)

    def normalize_dns(self, reply: Json, step: Json) -> Json:
        """Return the recorded form of a DNS response."""
        if "error" in reply:
            return {"error": "no DNS answer"}
        out = dict(reply)
        for section in ("answer", "authority", "additional"):
            lines = [self.normalize_record(line) for line in reply[section]]
            if not step.get("ordered"):
                lines = sorted(lines, key=self.masked)
            out[section] = len(lines) if step.get("compare") == "count" else lines
        out["question"] = [self.text(q) for q in reply["question"]]
        out = hide_fields(out, step)
        self.number(out)
        return out

    def normalize_record(self, line: str) -> str:
        """Normalize a record, and hide SOA serial numbers and the server's RPC port."""
        words = line.split(" ")
        if len(words) > 6 and words[3] == "SOA":
            words[6] = "<serial>"
        if len(words) > 6 and words[3] == "SRV" and words[0].startswith("consul.service."):
            words[6] = "<port>"
        return self.text(" ".join(words))


def hide_fields(response: Json, step: Json) -> Json:
    """Remove the fields that the step ignores, and replace the values of those that it tolerates."""
    for field in step.get("ignore", []):
        response = rewrite(response, parse_path(field), lambda value: DROP)
    for field in step.get("tolerate", []):
        response = rewrite(response, parse_path(field), lambda value: "<any>")
    return response


def bounded(address: str) -> str:
    """Return a pattern for an address that is not part of a longer one."""
    return r"(?<![\d.])" + re.escape(address) + r"(?!\.?\d)"


def shape(node: Any) -> Any:
    """Return only the names and JSON types."""
    if isinstance(node, dict):
        return {k: shape(v) for k, v in node.items()}
    if isinstance(node, list):
        return [shape(node[0])] if node else []
    if node is None:
        return "null"
    return {bool: "bool", int: "number", float: "number", str: "string"}[type(node)]
