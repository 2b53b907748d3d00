"""Clients for HTTP and DNS, and the facts about a server that normalization needs."""

import base64
import contextlib
import gzip
import http.client
import json
from typing import Any
from urllib.parse import quote

import dns.exception
import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.rdatatype
import dns.rrset
from dnslib import DNSRecord

from tests.framework.agents import HTTP_PORT, current_back_end
from tests.framework.waiting import until

from .scenario_files import Json

TIMEOUT_SECONDS = 60
COMPARED_HEADERS = {
    "content-type",
    "content-encoding",
    "allow",
    "location",
    "age",
    "x-cache",
    "www-authenticate",
    "cache-control",
}
COMPARED_PREFIXES = ("x-consul-", "access-control-")
# Sent by later releases only: a server may send them or not.
OPTIONAL_HEADERS = {"x-consul-default-acl-policy", "x-consul-results-filtered-by-acls"}


class Http:
    """HTTP client that opens one connection for each request and follows no redirects."""

    def __init__(self, host: str) -> None:
        self.host, self.port = host, HTTP_PORT

    def send(self, method: str, path: str, body: bytes | None = None, headers: Json | None = None) -> Json:
        """Send one request and return {status, header, body, kind} or {error}."""
        target = quote(path, safe="!#$%&'()*+,/:;=?@[]~-._{}|^\"<>`\\")
        connection = http.client.HTTPConnection(self.host, self.port, timeout=TIMEOUT_SECONDS)
        try:
            # The server may respond before it has read the whole request.
            with contextlib.suppress(BrokenPipeError, ConnectionResetError):
                connection.request(method, target, body=body, headers=headers or {})
            reply = connection.getresponse()
            raw = reply.read()
        except (OSError, http.client.HTTPException) as err:
            return {"error": type(err).__name__}
        finally:
            connection.close()
        compared = {}
        for key, value in reply.getheaders():
            low = key.lower()
            if low not in OPTIONAL_HEADERS and (low in COMPARED_HEADERS or low.startswith(COMPARED_PREFIXES)):
                compared["-".join(p.capitalize() for p in low.split("-"))] = value
        if compared.get("Content-Encoding") == "gzip" and raw:
            raw = gzip.decompress(raw)
        kind, value = decode_body(raw, compared.get("Content-Type", ""))
        return {
            "status": reply.status,
            "header": compared,
            "kind": kind,
            "body": value,
            "raw": raw,
            "raw_base64": base64.b64encode(raw).decode(),
        }


def decode_body(raw: bytes, content_type: str) -> tuple[str, Any]:
    """Return the kind and the value of a body. Decode JSON only if the content type says so."""
    if not raw:
        return "empty", ""
    if content_type.startswith("application/json"):
        try:
            return "json", json.loads(raw)
        except ValueError:
            pass
    try:
        return "text", raw.decode("utf-8")
    except UnicodeDecodeError:
        return "bytes", base64.b64encode(raw).decode()


def query_dns(host: str, name: str, rtype: str, transport: str, edns: int | None, rd: bool) -> Json:
    """Send one query, and return the response as plain data."""
    try:
        query = dns.message.make_query(name, rtype, use_edns=0 if edns else False, payload=edns or 0)
        if not rd:
            query.flags &= ~dns.flags.RD
        data = current_back_end().send_dns(
            DNSRecord.parse(query.to_wire()), host, tcp=transport == "tcp", timeout=TIMEOUT_SECONDS
        )
        reply = dns.message.from_wire(bytes(data), one_rr_per_rrset=True)
        if not query.is_response(reply):
            raise dns.query.BadResponse
    except (dns.exception.DNSException, OSError, EOFError, ValueError) as err:
        return {"error": type(err).__name__}

    def texts(section: list[dns.rrset.RRset]) -> list[str]:
        return [line for rrset in section for line in rrset.to_text().split("\n")]

    return {
        "rcode": dns.rcode.to_text(reply.rcode()),
        "flags": dns.flags.to_text(reply.flags).split(),
        "question": [f"{q.name} {dns.rdatatype.to_text(q.rdtype)}" for q in reply.question],
        "answer": texts(reply.answer),
        "authority": texts(reply.authority),
        "additional": texts(reply.additional),
        "edns": int(reply.payload) if reply.edns >= 0 else None,
    }


class Server:
    """Server under test. The constructor waits until it has registered itself in the catalog."""

    def __init__(self, address: str, token: str | None) -> None:
        self.http, self.token = Http(address), token
        until(lambda: self.get("/v1/health/service/consul?passing"), "the server to register itself", TIMEOUT_SECONDS)
        about = self.get("/v1/agent/self")
        self.node: str = about["Config"]["NodeName"]
        self.node_id: str = about["Config"]["NodeID"]
        self.dc: str = about["Config"]["Datacenter"]
        self.product_version: str = about["Config"]["Version"]
        self.addr: str = about["Member"]["Addr"]
        key, headers = "/v1/kv/conformance-probe", {"X-Consul-Token": token} if token else {}
        self.http.send("PUT", key, b"x", headers)
        self.start_index: int = self.get(key)[0]["ModifyIndex"]
        """Raft index before the first scenario."""
        self.http.send("DELETE", key, None, headers)

    def get(self, path: str) -> Any:
        """Read a path with the operator's token. Return the decoded body, or None if the status is not 200."""
        reply = self.http.send("GET", path, None, {"X-Consul-Token": self.token} if self.token else {})
        return reply["body"] if reply.get("status") == 200 else None
