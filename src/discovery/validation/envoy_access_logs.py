"""Formats of Envoy's access logs. Envoy does not start with a format that it cannot parse, so only known operators are allowed.

Source: Envoy's documentation, "Substitution Formatter".
"""

import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec

_MAX_BYTES: Final = 8000
"""Maximum size of a log format in bytes. It is small, because each filter chain of a proxy has a copy of the format."""
_MAX_DEPTH: Final = 8
_ADDRESS: Final = "(ADDRESS|ADDRESS_WITHOUT_PORT|PORT)"
_WITHOUT_ARGUMENT: Final = f"""
    ACCESS_LOG_TYPE BYTES_(RECEIVED|SENT) (BYTES|PACKETS)_RETRANSMITTED CONNECTION_(ID|TERMINATION_DETAILS) CUSTOM_FLAGS
    (|REQUEST_|REQUEST_TX_|RESPONSE_|RESPONSE_TX_|ROUNDTRIP_)DURATION FILTER_CHAIN_NAME GRPC_STATUS(|_NUMBER) HOSTNAME
    LOCAL_REPLY_BODY PROTOCOL REQUESTED_SERVER_NAME (REQUEST_HEADERS|RESPONSE_HEADERS|RESPONSE_TRAILERS)_BYTES
    RESPONSE_(CODE|CODE_DETAILS|FLAGS|FLAGS_LONG) ROUTE_NAME (STREAM|TRACE|UNIQUE)_ID TLS_JA[34]_FINGERPRINT VIRTUAL_CLUSTER_NAME
    (UP|DOWN)STREAM_((WIRE|HEADER)_BYTES_(RECEIVED|SENT)|TLS_(CIPHER|VERSION|SESSION_ID)|TRANSPORT_FAILURE_REASON)
    (UP|DOWN)STREAM_(PEER_(ISSUER|CERT|SUBJECT)|(PEER|LOCAL)_(URI|DNS|IP)_SAN|(LOCAL|REMOTE)_{_ADDRESS})
    UPSTREAM_(CLUSTER|CLUSTER_RAW|CONNECTION_ID|CONNECTION_POOL_READY_DURATION|PROTOCOL|REQUEST_ATTEMPT_COUNT)
    UPSTREAM_HOST(|_NAME|_NAME_WITHOUT_PORT)
    DOWNSTREAM_(HANDSHAKE_DURATION|LOCAL_SUBJECT|(PEER|LOCAL)_(EMAIL|OTHERNAME)_SAN|DIRECT_(LOCAL|REMOTE)_{_ADDRESS})
    DOWNSTREAM_PEER_(SERIAL|CHAIN_SERIALS|(FINGERPRINT|CHAIN_FINGERPRINTS)_(1|256))
"""
_HEADER: Final = r":?[\w.-]+"
_KEYS: Final = r"\([\w./-]+(:[\w./-]+)*\)"
_LENGTH: Final = r"(:\d{1,9})?"
_TIME_FORMAT: Final = r"(\(([^%)\n]|%[-_^#]?(\d{1,2}|E[*\d]?|O)?[A-DF-NP-Za-mo-z])*\))?"
"""Pattern for the time format of an operator such as `START_TIME`. It excludes line breaks and `%n`, which Envoy rejects.

Each text must match in only one way, or the search takes very long.
"""
_WITH_ARGUMENT: Final = (
    rf"(REQ|RESP|TRAILER|REQUEST_HEADER|RESPONSE_HEADER|RESPONSE_TRAILER|STREAM_INFO_REQ)\({_HEADER}(\?{_HEADER})?\){_LENGTH}",
    rf"(QUERY_PARAM|ENVIRONMENT)\([\w.-]+\){_LENGTH}",
    rf"PATH(\([WN]Q(:(ORIG|PATH|ORIG_OR_PATH))?\))?{_LENGTH}",
    rf"((START|EMIT)_TIME(_LOCAL)?|(UP|DOWN)STREAM_PEER_CERT_V_(START|END)){_TIME_FORMAT}",
    r"GRPC_STATUS\((CAMEL_STRING|SNAKE_STRING|NUMBER)\)",
    r"COMMON_DURATION\(\w+:\w+(:[mun]s)?\)",
    rf"DYNAMIC_METADATA{_KEYS}{_LENGTH}",
    rf"(CLUSTER|UPSTREAM)_METADATA{_KEYS}",
    rf"(UPSTREAM_)?FILTER_STATE\([\w.-]+(:PLAIN|:TYPED|:FIELD:\w+)?\){_LENGTH}",
)
_PERCENT: Final = f"(?a)%%|%({'|'.join((*_WITHOUT_ARGUMENT.split(), *_WITH_ARGUMENT))})%|(?P<invalid>%[^%]*%?)"


def find_format_problems(json_format: str, text_format: str) -> Iterator[str]:
    """Yield the errors in the fields `JSONFormat` and `TextFormat` of `AccessLogs`, at most one for each."""
    for field, text, check in (("JSONFormat", json_format, _check_json), ("TextFormat", text_format, _check_value)):
        if (size := len(text.encode(errors="replace"))) > _MAX_BYTES:
            yield f"AccessLogs.{field} has {size} bytes, expected at most {_MAX_BYTES}"
        elif text:
            try:
                check(text)
            except ValueError as error:
                yield f"AccessLogs.{field} {error}"


def _check_json(text: str) -> None:
    try:
        document = msgspec.json.decode(text, type=dict)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"is not a JSON object: {error}") from None
    _check_value(document)


def _check_value(value: Any, depth: int = 0) -> None:
    if depth > _MAX_DEPTH:
        raise ValueError(f"is nested too deeply, expected at most {_MAX_DEPTH} levels")
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            _check_value(item, depth + 1)
    elif isinstance(value, int) and value.bit_length() > 64:
        raise ValueError("has a number with more than 64 bits, put it in quotes")
    elif isinstance(value, str):
        for match in re.finditer(_PERCENT, value):
            if match["invalid"]:
                raise ValueError(
                    f"has {match[0]!r:.100}, expected a supported operator of Envoy, such as %RESPONSE_CODE% or %REQ(:PATH)%."
                    " Write %% for a percent sign."
                )
