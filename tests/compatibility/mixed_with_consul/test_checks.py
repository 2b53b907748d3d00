"""Checks with odd definitions and odd targets, run by a real Consul and by our agent: both send and decide the same."""

import asyncio
import contextlib
import json
import random
import re
import ssl
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.framework.agents import Agent
from tests.framework.certificates import Ca
from tests.framework.consul import ConsulAgent, run_agent
from tests.framework.installed_programs import needs
from tests.framework.waiting import until
from tests.unit.local.checks import odd_cases as odd
from tests.unit.local.checks.odd_cases import BODY, ORIGIN, Case, Reply, Target, run_target

pytestmark = needs("consul")

SEED = 1
SEGMENTS = [
    "a",
    "",
    ".",
    "..",
    "%2F",
    "%2f",
    "%2e%2E",
    "%41",
    "%7e",
    "%20",
    "%00",
    "%ff",
    "%25",
    "a;b=c",
    "+",
    ":@",
    "!$&'()*,",
    "[]",
]
QUERIES = [
    "",
    "?",
    "??",
    "?a=%2F",
    "?a=%2f&a=%3D",
    "?a+b=%20",
    "?ä=ö",
    "?%",
    "?%zz",
    "?a=[1]|{2}^`\\",
    '?"<>"',
    "?a=/../",
    "?&&=",
]
USERS = ["", "", "", "u:p@", "u@", ":p@", "u:@", "@", "u:p%C3%A4@", "u:%ff@", "u%40x:p%3A%2F@", "u:p:q@", "u:p@q@", "u:a+b@"]
HOSTS = ["127.0.0.1", "[127.0.0.1]", "localhost", "LOCALHOST", "[::ffff:127.0.0.1]"]
METHODS = ["", "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "PURGE", "get", "Post"]
HEADERS = {
    "Host": ["web.internal:81"], "User-Agent": ["probe/1"], "Accept": [""], "Accept-Encoding": ["identity"], "X-Empty": [""],
    "X-Many": ["b", "a", "b"], "x-lower_case": [" ä\t"], "Authorization": ["Bearer t"], "Cookie": ['a="b c"; d', "e=f"],
    "Content-Type": ["text/x"], "Content-Length": ["1"], "Transfer-Encoding": ["chunked"], "Content-Encoding": ["gzip"],
    "Range": ["bytes=0-1"], "Connection": ["close"], "X-None": [], "X-Long": ["x" * 9000],
}  # fmt: skip
LOCATIONS = [
    *("/next", "next", "../next/./a/..", "?next", "/next?a=%2F#b", "/next%2Fa", "/next ä", "/next?", f"/next?{'a' * 9000}"),
    *(f"{ORIGIN}/a/../next", "//127.0.0.1:PORT/next", "http://localhost:PORT/next", "http://v:w@127.0.0.1:PORT/next"),
]
URLS = [
    *(ORIGIN + rest for rest in ("", "?a", "#a", "/a b", "/ä", '/"<>\\^`{|}', "/100%", "/%zz", "/\n", "/\t", "/ ", " ")),
    *("HTTP://127.0.0.1:PORT/", " http://127.0.0.1:PORT/", "127.0.0.1:PORT", "localhost:PORT", "http:/a", "http://", "http://[/"),
    *(f"http://{address}/" for address in odd.INVALID_ADDRESSES if "PORT" in address and "[[" not in address),
]
PROXIED = ["http://a.test/%2F/../?", "http://u:p@b.test:81/?%2F", "http://bücher.test/", "http://192.0.2.1", "https://c.test/"]


class Outcome(NamedTuple):
    status: str
    status_code: str
    requests: set[bytes]
    output: str = ""


def generate_request(rng: random.Random, scheme: str) -> dict[str, Any]:
    path = "".join(f"/{segment}" for segment in rng.choices(SEGMENTS, k=rng.randrange(4)))
    url = f"{scheme}://{rng.choice(USERS)}{rng.choice(HOSTS)}:PORT{path}{rng.choice(QUERIES)}{rng.choice(['', '#', '#a?b'])}"
    header = dict(rng.sample(sorted(HEADERS.items()), rng.randrange(4)))
    return {"HTTP": url, "Method": rng.choice(METHODS), "Header": header, "Body": rng.choice(["", "", "ä\r\n"])}


def create_cases(directory: Path) -> dict[str, Case]:
    rng = random.Random(SEED)
    tls, http2_tls = (ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER) for _ in range(2))
    for context in (tls, http2_tls):
        context.load_cert_chain(*Ca(directory).issue("server"))
    http2_tls.set_alpn_protocols(["h2"])
    secure = {"HTTP": "https://127.0.0.1:PORT/", "TLSSkipVerify": True}
    cases = {f"URL {url!r}": Case({"HTTP": url}) for url in URLS}
    for name, response in (odd.PASSING_RESPONSES | odd.CRITICAL_RESPONSES).items():
        timeout = {"Timeout": "5s"} if response.endswith(odd.STALL) else {}
        cases[f"HTTP {name}"] = Case({"HTTP": ORIGIN} | timeout, response)
        cases[f"HTTPS {name}"] = Case(secure | timeout, response, tls)
    for number in range(100):
        cases[f"request {number}"] = Case(generate_request(rng, "http"))
    for number in range(20):
        cases[f"HTTPS request {number}"] = Case(secure | generate_request(rng, "https"), tls=tls)
    for number, location in enumerate(LOCATIONS * 4):
        head = f"HTTP/1.1 {rng.choice([301, 302, 303, 307, 308])} Moved\r\nSet-Cookie: s=1\r\nLocation: {location}\r\n"
        url = f"http://{rng.choice(USERS)}127.0.0.1:PORT/a/b?c"
        cases[f"redirect {number}"] = Case(generate_request(rng, "http") | {"HTTP": url}, head.encode() + BODY)
    for number, header in enumerate([{"X Y": ["1"]}, {"X": ["a\r\nY: b"]}, {"": ["1"]}, {"X": ["\0"]}]):
        cases[f"invalid header {number}"] = Case({"HTTP": ORIGIN, "Header": header})
    cases["invalid method"] = Case({"HTTP": ORIGIN, "Method": "G T"})
    cases["unknown authority"] = Case({"HTTP": secure["HTTP"]}, tls=tls)
    cases["HTTP to HTTPS"] = Case({"HTTP": ORIGIN}, tls=tls)
    cases |= {f"proxied {url}": Case({"HTTP": url}) for url in PROXIED}
    for address in odd.VALID_ADDRESSES + odd.INVALID_ADDRESSES:
        # Our agent refuses to register a longer field.
        if len(address) <= 4096:
            cases[f"TCP {address[:80]!r}"] = Case({"TCP": address})
    for name, reply in (odd.PASSING_REPLIES | odd.CRITICAL_REPLIES).items():
        cases[f"gRPC {name}"] = Case({"GRPC": "127.0.0.1:PORT"}, reply)
    for target in ("localhost:PORT", "[127.0.0.1]:PORT", *(f"127.0.0.1:PORT/{name}" for name in ("", "a.B", "a/b", "ä %2F?#"))):
        cases[f"gRPC {target}"] = Case({"GRPC": target}, Reply())
        cases[f"gRPC TLS {target}"] = Case({"GRPC": target, "GRPCUseTLS": True, "TLSSkipVerify": True}, Reply(), http2_tls)
    return cases


def normalize(request: bytes) -> bytes:
    """Sort the headers by name. The order of different headers has no meaning."""
    head, _, body = request.partition(b"\r\n\r\n")
    line, *headers = head.split(b"\r\n")
    if line.startswith(b"PATCH"):
        # Only newer versions of Consul send this header with PATCH.
        headers = [header for header in headers if header != b"Content-Length: 0"]
    if line.startswith(b"CONNECT"):
        headers = [header for header in headers if header.startswith(b"Proxy-")]
    return b"\n".join([line, *sorted(headers, key=lambda header: header.partition(b":")[0]), body])


def run_checks(agent: Agent, definitions: list[dict[str, Any]]) -> list[dict[str, str]]:
    """Return the first results of the checks."""

    def read_results() -> list[dict[str, str]]:
        checks = agent.http("GET", "/v1/agent/checks")
        results = [checks[str(number)] for number in range(len(definitions))]
        return results if all(result["Output"] for result in results) else []

    with run_agent(agent):
        checks = [{"CheckID": str(n), "Name": "odd", "Interval": "8s", "Timeout": "30s"} | d for n, d in enumerate(definitions)]
        # A service may have at most 256 checks.
        for start in range(0, len(checks), 200):
            service = {"Name": f"odd{start}", "Checks": checks[start : start + 200]}
            agent.http("PUT", "/v1/agent/service/register", service, timeout=60)
        return until(read_results, f"the results of {agent.name}", 90)


async def observe(agent: Agent, cases: dict[str, Case]) -> dict[str, Outcome]:
    async with contextlib.AsyncExitStack() as stack:
        proxy = await stack.enter_async_context(run_target())
        variables = [proxy.fill(f"{name}=http://me:p%C3%A4@127.0.0.1:PORT") for name in ("http_proxy", "HTTPS_PROXY")]
        # Consul uses the proxy for LOCALHOST in capital letters, unless it is excluded.
        agent.prefix = ["env", "-u", "HTTP_PROXY", "NO_PROXY=localhost", *variables]
        targets: list[Target] = [await stack.enter_async_context(run_target(c.response, c.tls)) for c in cases.values()]
        definitions = [json.loads(t.fill(json.dumps(c.definition))) for c, t in zip(cases.values(), targets, strict=True)]
        results = await asyncio.to_thread(run_checks, agent, definitions)
    outcomes = {"proxy": Outcome("", "", set(map(normalize, proxy.requests)))}
    for name, target, result in zip(cases, targets, results, strict=True):
        code = re.match(r"HTTP .*?: ([245]\d\d) .*Output:", result["Output"])
        outcomes[name] = Outcome(
            result["Status"], code[1] if code else "", set(map(normalize, target.requests)), result["Output"]
        )
    return outcomes


def describe(outcome: Outcome, other: Outcome) -> str:
    lines, other_lines = ({line for request in side.requests for line in request.split(b"\n")} for side in (outcome, other))
    return f"{outcome.status}, only here: {[line[:100] for line in lines - other_lines]}, output: {outcome.output[-150:]!r}"


@pytest.mark.long
async def test_checks_send_and_decide_as_in_consul(tmp_path: Path) -> None:
    cases = create_cases(tmp_path)
    # Consul 1.16 reports its start only with the level `info`.
    real, agent = ConsulAgent(tmp_path, "real", "-dev", "-log-level=info"), Agent(tmp_path, "ours", "-dev", "-log-level=error")
    consul, ours = await asyncio.gather(observe(real, cases), observe(agent, cases))
    different = [name for name in consul if consul[name][:3] != ours[name][:3]]
    report = [
        f"{name}\n Consul: {describe(consul[name], ours[name])}\n ours: {describe(ours[name], consul[name])}"
        for name in different
    ]
    assert not different, f"{len(different)} of {len(cases)} cases differ, seed {SEED}:\n" + "\n".join(report)
    assert sum(outcome.status == "passing" for outcome in ours.values()) > len(cases) / 2
    assert "Traceback" not in agent.log()
