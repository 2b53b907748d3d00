"""RBAC rules decide like the table of intentions. The evaluator follows Envoy's documentation of the RBAC filter."""

import itertools
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.features.mesh.ca.identity import gateway_uri, service_uri
from discovery.features.mesh.entries.replies import ProxyIntention, convert_intention
from discovery.features.mesh.envoy.rbac import (
    CALLER_HEADER,
    build_rules,
    identify_by_header,
    identify_requests,
    match_tcp_callers,
)
from discovery.features.mesh.schema import Intention
from discovery.model.mesh.peers import MeshPeer

NAMES = ("web", "Web", "w.b", "my web", "a/svc/web")
PRECEDENCE = {(False, False): 9, (True, False): 8, (False, True): 6, (True, True): 5}
"""Precedence by whether source and destination are wildcards."""
REQUESTS = [
    {":path": path, ":method": method, **header}
    for path, method, header in itertools.product(("/", "/a", "/a/b"), ("GET", "PUT"), ({}, {"role": "boss"}, {"role": "x"}))
]
CONDITIONS = [
    ({"PathExact": "/a"}, lambda request: request[":path"] == "/a"),
    ({"PathPrefix": "/a", "Methods": ["PUT"]}, lambda request: request[":path"] != "/" and request[":method"] == "PUT"),
    ({"PathRegex": "/a/."}, lambda request: request[":path"] == "/a/b"),
    ({"Methods": ["GET", "HEAD"]}, lambda request: request[":method"] == "GET"),
    ({"Header": [{"Name": "Role", "Present": True}]}, lambda request: "role" in request),
    ({"Header": [{"Name": "Role", "Suffix": "ss", "Invert": True}]}, lambda request: request.get("role") != "boss"),
]

actions = st.sampled_from(("allow", "deny"))
permissions = st.lists(
    st.tuples(actions, st.sampled_from(CONDITIONS), st.sampled_from((False, False, True))), min_size=1, max_size=4
)
pairs = st.tuples(
    st.sampled_from(("*", *NAMES)), st.sampled_from(("db", "*")), st.sampled_from(("", "", "east", "west", "unknown"))
)
PEERS = [MeshPeer(name=name, trust_domain=f"{name}.consul", roots=[]) for name in ("east", "west")]
GATEWAY = gateway_uri("a.consul", "dc1")


def to_intention(source: str, destination: str, peer: str, rule) -> ProxyIntention:
    fields: dict = {"action": rule}
    if isinstance(rule, list):
        fields = {"permissions": [{"Action": action, "HTTP": http, "JWT": needs_jwt} for action, (http, _), needs_jwt in rule]}
    precedence = PRECEDENCE[source == "*", destination == "*"]
    row = Intention(source_name=source, destination_name=destination, source_peer=peer, precedence=precedence, **fields)
    return convert_intention(row)


def decide_by_table(table: dict, source: str, request: dict | None, default: bool, peer: str = "") -> bool:
    for pair in ((source, "db"), ("*", "db"), (source, "*"), ("*", "*")):
        if isinstance(rule := table.get((*pair, peer)), str):
            return rule == "allow"
        if rule:
            decisions = (action == "allow" and not needs_jwt for action, (_, applies), needs_jwt in rule if applies(request))
            return request is not None and next(decisions, default)
    return decide_by_table(table, "*", request, default) if peer and default else default


def matches_text(matcher: dict, text: str) -> bool:
    if "safe_regex" in matcher:
        return bool(re.fullmatch(matcher["safe_regex"]["regex"], text))
    tests: dict = {"exact": text.__eq__, "prefix": text.startswith, "suffix": text.endswith, "contains": text.__contains__}
    return next(test(matcher[kind]) for kind, test in tests.items() if kind in matcher)


def matches(rule: dict, subject) -> bool:
    """Evaluate a principal or a permission for the headers of a request. `:uri` is that of the TLS handshake."""
    match rule:
        case {"not_id": inner} | {"not_rule": inner}:
            return not matches(inner, subject)
        case {"or_ids": {"ids": [_, *_] as parts}}:
            return any(matches(part, subject) for part in parts)
        case {"and_rules": {"rules": [_, *_] as parts}} | {"and_ids": {"ids": [_, *_] as parts}}:
            return all(matches(part, subject) for part in parts)
        case {"authenticated": {"principal_name": matcher}}:
            return matches_text(matcher, subject[":uri"])
        case {"url_path": {"path": matcher}}:
            return matches_text(matcher, subject[":path"])
        case {"header": {"name": name} as header}:
            return name in subject and ("present_match" in header or matches_text(header["string_match"], subject[name]))
    return rule["any"]


def is_allowed(rules: dict, caller: dict, request: dict | None = None) -> bool:
    policies = (each for each in rules["policies"].values() if any(matches(rule, caller) for rule in each["principals"]))
    return any(matches(rule, request) for policy in policies for rule in policy["permissions"])


def forward(uri: str, subject: str = "") -> str:
    """Return the element of `CALLER_HEADER` that Envoy writes for a certificate."""
    return f'By={GATEWAY};Hash=0a;Cert="a%20b";Chain="a%20b";Subject="{subject}";URI={uri}'


@settings(max_examples=200, deadline=None)
@given(st.dictionaries(pairs, actions | permissions, max_size=8), st.booleans(), st.booleans())
def test_rules_decide_like_the_table_of_intentions(table: dict, default: bool, is_http: bool) -> None:
    intentions = [to_intention(source, destination, peer, rule) for (source, destination, peer), rule in table.items()]
    rules = build_rules(intentions, identify_requests(PEERS), allows_by_default=default, is_http=is_http)
    assert rules["action"] == "ALLOW"
    assert rules == build_rules(intentions[::-1], identify_requests(PEERS), allows_by_default=default, is_http=is_http)
    for source, peer in itertools.product((*NAMES, "other"), ("", "east")):
        # A local service claims to be that of a peer.
        header = forward(service_uri("east.consul", "dc2", source))
        uri = GATEWAY if peer else service_uri("a.consul", "dc2", source)
        for request in REQUESTS[:: 5 if peer else 1] if is_http else [None]:
            found = is_allowed(rules, {":uri": uri, CALLER_HEADER: f"{header},{forward(uri)}"}, request)
            assert found == decide_by_table(table, source, request, default, peer), (source, peer, request)


@pytest.mark.parametrize("destination", ["db", "*"])
@pytest.mark.parametrize(("default", "action"), [(True, "deny"), (False, "allow")])
def test_local_wildcard_only_restricts_the_callers_of_a_peer(default: bool, action: str, destination: str) -> None:
    intentions = [to_intention("*", destination, "", action), to_intention("web", "db", "east", "allow")]
    matcher = match_tcp_callers(intentions, "east.consul", "east", allows_by_default=default)
    assert [name for name in ("web", "shop") if matches_text(matcher, service_uri("east.consul", "dc2", name))] == ["web"]


@given(
    st.sampled_from(("PathExact", "PathPrefix")),
    st.lists(st.text("a.+(", min_size=1, max_size=3), min_size=1, max_size=3),
    st.data(),
)
def test_denied_path_is_denied_with_any_spelling_of_its_slashes(kind: str, segments: list[str], data) -> None:
    slashes = st.lists(st.sampled_from(("/", "%2F", "%2f")), min_size=1, max_size=3).map("".join)
    path, spelled = "/" + "/".join(segments), "".join(data.draw(slashes) + segment for segment in segments)

    def allows(action: str, requested: str) -> bool:
        intention = to_intention("web", "db", "", [(action, ({kind: path}, None), False)])
        rules = build_rules([intention], identify_requests([]), allows_by_default=action == "deny", is_http=True)
        return is_allowed(rules, {":uri": service_uri("a.consul", "dc1", "web")}, {":path": requested})

    assert not allows("deny", spelled)
    assert allows("deny", spelled + "x") == (kind == "PathExact")
    assert allows("deny", "/x" + spelled)
    assert allows("allow", spelled) == (spelled == path)


def test_gateway_gets_no_access_without_a_caller_from_a_known_peer() -> None:
    headers = [forward(GATEWAY), *(forward(service_uri(domain, "dc1", "web")) for domain in ("a.consul", "north.consul"))]
    for peers, header in itertools.product((PEERS, []), headers):
        rules = build_rules([], identify_requests(peers), allows_by_default=True, is_http=True)
        assert not is_allowed(rules, {":uri": GATEWAY, CALLER_HEADER: header})


def test_peer_cannot_name_a_caller_of_another_peer_in_its_certificate() -> None:
    own, other = (service_uri(f"{name}.consul", "dc1", "web") for name in ("east", "west"))
    rules = build_rules(
        [to_intention("web", "db", "west", "allow")], identify_requests(PEERS), allows_by_default=False, is_http=True
    )
    at_gateway = build_rules([], [identify_by_header(PEERS[0], via_gateway=False)], allows_by_default=True, is_http=True)
    assert is_allowed(rules, {":uri": GATEWAY, CALLER_HEADER: forward(other, "CN=a\\,b")})
    assert is_allowed(at_gateway, {CALLER_HEADER: f"{forward(own)};DNS=web"})
    subjects = (f"CN=;URI={other},", f'CN=\\";URI={other},')
    uris = (f"{own};URI={other}", f"{own},{forward(other)}")
    for header in (*(forward(own, each) for each in subjects), *map(forward, uris)):
        assert not is_allowed(rules, {":uri": GATEWAY, CALLER_HEADER: header})
    for uri in (*uris, f"{other};URI={own}"):
        assert not is_allowed(at_gateway, {CALLER_HEADER: forward(uri)})


similar_names = st.text("ab-.]^/%ä", min_size=1, max_size=3)


@pytest.mark.parametrize(("default", "action", "count"), [(True, "deny", 400), (False, "allow", 4000)])
def test_handshake_has_a_limit_for_the_names_of_callers(default: bool, action: str, count: int) -> None:
    intentions = [to_intention(f"{number:0100}", "db", "", action) for number in range(count + 1)]
    match_tcp_callers(intentions[1:], "a.consul", allows_by_default=default)
    with pytest.raises(ValueError, match=f"expected at most {count * 100}"):
        match_tcp_callers(intentions, "a.consul", allows_by_default=default)


@settings(max_examples=200, deadline=None)
@given(st.dictionaries(similar_names | st.just("*"), actions | permissions, max_size=6), st.booleans(), st.lists(similar_names))
def test_handshake_accepts_exactly_the_allowed_tcp_callers(sources: dict, default: bool, others: list[str]) -> None:
    table = {(source, "db", ""): rule for source, rule in sources.items()}
    intentions = [to_intention(*key, rule) for key, rule in table.items()]
    matcher = match_tcp_callers(intentions, "a.consul", allows_by_default=default)
    assert matcher == match_tcp_callers(reversed(intentions), "a.consul", allows_by_default=default)
    for name in (*sources.keys() - {"*"}, *others):
        for source in (name, f"{name}a", f"a{name}", name[:-1] or "b"):
            assert matches_text(matcher, service_uri("a.consul", "dc2", source)) == decide_by_table(table, source, None, default)
        assert not matches_text(matcher, service_uri("b.consul", "dc2", name))
