"""Lists of the values that config entries may pass to a proxy, which often belongs to another service.

Servers apply them to each write, and agents to each stored entry, which may come from an older release or a snapshot.
The arguments have the field names of the HTTP API. All checks raise `ValueError`.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

from discovery.syntax.regular_expressions import compile_pattern

type _Fields = Mapping[str, Any]

_VARIABLES: Final = (
    "PROTOCOL", "RESPONSE_CODE", "RESPONSE_FLAGS", "REQUESTED_SERVER_NAME", "UPSTREAM_REMOTE_ADDRESS", "DOWNSTREAM_TLS_VERSION",
    "DOWNSTREAM_TLS_CIPHER", "START_TIME", "START_TIME(%s)", "START_TIME(%s.%3f)",
    *(f"DOWNSTREAM_{side}_{part}" for side in ("REMOTE", "LOCAL") for part in ("ADDRESS", "ADDRESS_WITHOUT_PORT", "PORT")),
    # With any name, a router could copy a header before the gateway removes it.
    *(f"REQ({case(name)})" for name in (":authority", ":method", ":path", "x-request-id") for case in (str.lower, str.upper)),
)  # fmt: skip
_PERCENT: Final = re.compile(f"(%%|%(?:{'|'.join(map(re.escape, _VARIABLES))})%)|%")
_NAME: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,256}")
"""`token` of RFC 9110, section 5.6.2."""
_TRANSPORT_HEADERS: Final = ("host", "connection", "content-length", "transfer-encoding", "te", "upgrade")
_PROXY_HEADERS: Final = ("x-envoy-", "x-forwarded-client-cert")
_PATH: Final = re.compile(r"[!-~]{0,2048}")
HOST_NAME: Final = re.compile(r"[A-Za-z0-9_.-]{1,255}")
_CIPHER_SUITE: Final = re.compile(
    r"TLS_(ECDHE_ECDSA|ECDHE_RSA|RSA)_WITH_AES_(128_GCM_SHA256|256_GCM_SHA384|128_CBC_SHA|256_CBC_SHA)"
    r"|TLS_ECDHE_(ECDSA|RSA)_WITH_CHACHA20_POLY1305_SHA256"
)
_MAX_TEXT_BYTES: Final = 8000
"""Envoy accepts 16 KiB in a header value, whose length `escape_variables` may double."""
_MAX_HEADER_CHANGES: Final = 100
_MAX_RING_SIZE: Final = 2**23
_MAX_MINIMUM_RING_SIZE: Final = 2**18
"""Maximum for `MinimumRingSize`.

Envoy builds the ring in the thread that also applies intentions, so a larger ring would delay them.
"""


def check_entry(kind: str, entry: _Fields) -> None:
    """Check the fields that reach Envoy in an entry that is about to be written. Raises `ValueError`."""
    owners = []
    if kind == "service-router":
        for route in entry.get("Routes") or ():
            check_route(route)
            owners.append(route.get("Destination") or {})
    elif kind == "service-splitter":
        owners = entry["Splits"]
        for split in owners:
            check_split(split)
    elif kind == "service-resolver":
        check_load_balancer(entry.get("LoadBalancer") or {})
    elif kind == "service-defaults" and entry.get("ExternalSNI"):
        _require_match("ExternalSNI", entry["ExternalSNI"], HOST_NAME, "a host name")
    elif kind == "service-intentions":
        for source in entry["Sources"]:
            for permission in source.get("Permissions") or ():
                _check_match(permission["HTTP"])
    elif kind == "mesh":
        for parameters in (entry.get("TLS") or {}).values():
            check_cipher_suites(parameters)
    elif kind == "api-gateway":
        for owner in (entry, *entry["Listeners"]):
            check_cipher_suites(owner.get("TLS") or {})
    elif kind == "ingress-gateway":
        listeners = entry.get("Listeners") or ()
        for owner in (entry, *listeners):
            check_cipher_suites(owner.get("TLS") or {})
        owners = [service for listener in listeners for service in listener["Services"]]
        for service in owners:
            check_header_changes(service)
    for value in (value for owner in owners for changes in _list_changes(owner) for _, value in _list_new_headers(changes)):
        if escape_variables(value) != value:
            raise ValueError(
                f"the header value {value!r:.100} has a variable that is not allowed. Write %% for a percent sign,"
                f" or use one of: {', '.join(f'%{name}%' for name in _VARIABLES)}"
            )


def escape_variables(value: str) -> str:
    """Return a header value in which Envoy expands only the allowed variables. Others would read its environment or files."""
    return _PERCENT.sub(lambda match: match[1] or "%%", value)


def check_route(route: _Fields) -> None:
    _check_match((route.get("Match") or {}).get("HTTP") or {})
    destination = route.get("Destination") or {}
    _require_match("PrefixRewrite", destination.get("PrefixRewrite", ""), _PATH, "visible ASCII characters")
    _require_range("NumRetries", destination.get("NumRetries", 0), 0, 1000)
    for status in destination.get("RetryOnStatusCodes") or ():
        _require_range("a code in RetryOnStatusCodes", status, 100, 999)
    check_header_changes(destination)


def check_split(split: _Fields) -> None:
    _require_range("Weight", split.get("Weight", 0), 0, 100)
    check_header_changes(split)


def check_header_changes(owner: _Fields) -> None:
    """Check `RequestHeaders` and `ResponseHeaders`, except for their variables. Raises `ValueError`."""
    for changes in _list_changes(owner):
        added = _list_new_headers(changes)
        names = [*(name for name, _ in added), *(changes.get("Remove") or ())]
        _require_range("the number of changed headers", len(names), 0, _MAX_HEADER_CHANGES)
        for name in names:
            _require_name("a header name", name)
            if name.lower() in _TRANSPORT_HEADERS:
                raise ValueError(f"the header {name} cannot be changed, because it controls the transport of the message")
        for name, value in added:
            _require_text(f"the value of the header {name}", value)
            if name.lower().startswith(_PROXY_HEADERS):
                raise ValueError(f"the header {name} cannot be set, because proxies trust it")


def check_load_balancer(balancer: _Fields) -> None:
    ring = balancer.get("RingHashConfig") or {}
    smallest = ring.get("MinimumRingSize") or 1024
    _require_range("MinimumRingSize", smallest, 1, _MAX_MINIMUM_RING_SIZE)
    _require_range("MaximumRingSize", ring.get("MaximumRingSize") or _MAX_RING_SIZE, smallest, _MAX_RING_SIZE)
    _require_range("ChoiceCount", (balancer.get("LeastRequestConfig") or {}).get("ChoiceCount", 0), 0, 1000)
    for policy in balancer.get("HashPolicies") or ():
        if policy.get("Field"):
            _require_field_name("FieldValue", policy.get("FieldValue", ""), is_parameter=policy["Field"] == "query_parameter")
        path = (policy.get("CookieConfig") or {}).get("Path", "")
        _require_match("CookieConfig.Path", path.replace(";", " "), _PATH, "visible ASCII characters without a semicolon")


def check_cipher_suites(parameters: _Fields) -> None:
    for suite in parameters.get("CipherSuites") or ():
        _require_match("a cipher suite", suite, _CIPHER_SUITE, "one of Envoy, such as TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256")


def _check_match(http: _Fields) -> None:
    """Check the conditions of a route or a permission."""
    for method in http.get("Methods") or ():
        _require_match("a method", method, re.compile(r"[A-Z_-]{1,32}"), "letters")
    _check_comparison(http, "Path")
    for field in ("Header", "QueryParam"):
        for condition in http.get(field) or ():
            _require_field_name(f"the Name of a {field}", condition["Name"], is_parameter=field == "QueryParam")
            _check_comparison(condition)


def _check_comparison(condition: _Fields, field_prefix: str = "") -> None:
    for kind in ("Exact", "Prefix", "Suffix", "Contains", "Regex"):
        _require_text(field_prefix + kind, condition.get(field_prefix + kind, ""))
    if pattern := condition.get(f"{field_prefix}Regex"):
        compile_pattern(pattern)


def _list_changes(owner: _Fields) -> list[_Fields]:
    return [owner.get(field) or {} for field in ("RequestHeaders", "ResponseHeaders")]


def _list_new_headers(changes: _Fields) -> list[tuple[str, str]]:
    return [header for kind in ("Add", "Set") for header in (changes.get(kind) or {}).items()]


def _require_field_name(label: str, name: str, *, is_parameter: bool) -> None:
    """Check the name of a query parameter, or of a header that is only read. That may be a pseudo-header such as `:path`."""
    if is_parameter:
        _require_match(label, name, re.compile(r"[!-~]{1,256}"), "visible ASCII characters")
    else:
        _require_name(label, name.removeprefix(":"))


def _require_name(label: str, name: str) -> None:
    _require_match(label, name, _NAME, "1 to 256 letters, digits or characters of !#$%&'*+.^_`|~-")


def _require_text(label: str, text: str) -> None:
    if not text.replace("\t", " ").isprintable() or len(text.encode()) > _MAX_TEXT_BYTES:
        raise ValueError(f"{label} is {text!r:.100}, expected at most {_MAX_TEXT_BYTES} bytes without control characters")


def _require_match(label: str, text: str, pattern: re.Pattern[str], expected: str) -> None:
    if not pattern.fullmatch(text):
        raise ValueError(f"{label} is {text!r:.100}, expected {expected}")


def _require_range(label: str, number: float, lowest: int, highest: int) -> None:
    if not lowest <= number <= highest:
        raise ValueError(f"{label} is {number}, expected {lowest} to {highest}")
