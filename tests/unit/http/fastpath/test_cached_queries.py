"""Queries of GET requests: cache keys, blocking parameters, and the requests whose responses are not cached."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.http.fastpath.cached_queries import CachedQuery, parse_query
from discovery.http.request.http_request import HttpRequest
from discovery.http.request.parser import RequestParser
from discovery.http.request.query_string import Params, blocking_options
from tests.unit.http.conftest import encode_request


def parse_request(target: str, headers: dict[str, str]) -> HttpRequest:
    return RequestParser().parse(encode_request("GET", target, b"", headers)[:-4], "")


def query(target: str, **headers: str) -> CachedQuery | None:
    return parse_query(parse_request(target, headers))


@pytest.mark.parametrize(
    ("target", "remaining", "index", "wait_ns"),
    [
        ("/v1/kv/a", "/v1/kv/a", 0, 0),
        ("/v1/kv/a?", "/v1/kv/a", 0, 0),
        ("/v1/kv/a?recurse&", "/v1/kv/a?recurse", 0, 0),
        ("/v1/kv/a?index=5", "/v1/kv/a", 5, 0),
        ("/v1/kv/a?index=", "/v1/kv/a", 0, 0),
        ("/v1/kv/a?index", "/v1/kv/a", 0, 0),
        ("/v1/kv/a?wait=10s", "/v1/kv/a", 0, 10 * 10**9),
        ("/v1/kv/a?recurse&index=5&wait=1m&stale=", "/v1/kv/a?recurse&stale=", 5, 60 * 10**9),
        ("/v1/kv/%61?filter=a%20b", "/v1/kv/%61?filter=a%20b", 0, 0),
    ],
)
def test_blocking_parameters_are_separated_from_cache_key(target: str, remaining: str, index: int, wait_ns: int) -> None:
    assert query(target) == CachedQuery(remaining, f"{remaining} ", index, wait_ns)


@pytest.mark.parametrize(
    "parameters",
    [
        "index=-1",
        "index=x",
        "index=1&index=2",
        "index=18446744073709551615",
        "wait=5",
        "wait=5%73",
        "token=%61",
        "token=a&token=b",
        "index=%35",
        "%69ndex=5",
    ],
)
def test_ambiguous_query_is_not_cached(parameters: str) -> None:
    assert query(f"/v1/kv/a?{parameters}") is None


def test_irrelevant_headers_do_not_change_cache_key() -> None:
    assert query("/v1/kv/a", User_Agent="x", Accept="*/*", Connection="keep-alive") == query("/v1/kv/a")
    assert query("/v1/kv/a", Accept_Encoding="gzip") == query("/v1/kv/a", Accept_Encoding="gzip, deflate")


@pytest.mark.parametrize("parameters", ["", "?recurse", "?index=3&recurse"])
def test_token_is_separate_from_cache_key(parameters: str) -> None:
    plain = query(f"/v1/kv/a{parameters}")
    assert plain is not None
    assert query(f"/v1/kv/a{parameters}", X_Consul_Token="t") == replace(plain, token="t")
    found = query(f"/v1/kv/a{parameters}{'&' if parameters else '?'}token=u", X_Consul_Token="t")
    assert found is not None
    assert (found.cache_key, found.token, "token=u" in found.target) == (plain.cache_key, "u", True)


def test_relevant_headers_change_cache_key() -> None:
    queries = {
        query("/v1/kv/a?index=1", **headers)
        for headers in (
            {},
            {"Accept_Encoding": "gzip"},
            {"Accept_Encoding": "gzip;q=0"},
            {"Cache_Control": "max-age=0"},
        )
    }
    assert len(queries) == 4
    assert None not in queries


@pytest.mark.parametrize(
    "headers", [{"Content_Length": "5"}, {"Transfer_Encoding": "chunked"}, {"Expect": "100-continue"}, {"Connection": "close"}]
)
def test_requests_with_body_or_last_ones_are_not_cached(headers: dict[str, str]) -> None:
    assert query("/v1/kv/a", **headers) is None


_NAMES = st.sampled_from(["index", "wait", "stale", "recurse", "%69ndex", "Index", "wai+t", "", "x"])
_VALUES = st.one_of(st.integers(0, 2**70).map(str), st.sampled_from(["", "10s", "5m", "-1s", "1", "%35", "+5", "5&", "1h2m"]))


@given(st.lists(st.one_of(_NAMES, st.builds("{}={}".format, _NAMES, _VALUES)), max_size=5))
def test_blocking_parameters_equal_those_of_normal_path(parts: list[str]) -> None:
    parameters = "&".join(parts)
    request = parse_request(f"/v1/kv/a?{parameters}", {})
    parsed = parse_query(request)
    if parsed is None:
        return
    try:
        options = blocking_options(Params(parameters))
    except InvalidRequest:
        # The key keeps the invalid parameter, so no cached response has it.
        with pytest.raises(InvalidRequest):
            Params(parsed.target.partition("?")[2])
        return
    assert (parsed.index, parsed.wait_ns) == (options.get("min_query_index", 0), options.get("max_query_time", 0))
    assert parse_query(replace(request, target=parsed.target)) == CachedQuery(parsed.target, parsed.cache_key)
    remaining = Params(parsed.target.partition("?")[2])
    assert blocking_options(remaining) == {}
    other_names = {name for name in Params(parameters) if name not in ("index", "wait")}
    assert set(remaining) == other_names
