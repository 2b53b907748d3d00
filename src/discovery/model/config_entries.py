"""Parts of configuration entries that also occur in discovery chains. `features/mesh/entries/` defines the whole entries."""

from typing import Final

from .duration import Duration
from .naming import always
from .records import Record

SERVICE_INTENTIONS: Final = "service-intentions"
WILDCARD: Final = "*"
FIXED_NAMES: Final = {"proxy-defaults": "global", "mesh": "mesh"}
"""Kinds of config entries of which only one entry can exist, each with the required name of that entry."""


class HeaderModifiers(Record, frozen=True, kw_only=True):
    add: dict[str, str] | None = None
    set: dict[str, str] | None = None
    remove: list[str] | None = None


class RouteHeader(Record, frozen=True, kw_only=True):
    name: str = always(str)
    present: bool = False
    exact: str = ""
    prefix: str = ""
    suffix: str = ""
    regex: str = ""
    invert: bool = False


class RouteQueryParam(Record, frozen=True, kw_only=True):
    name: str = always(str)
    present: bool = False
    exact: str = ""
    regex: str = ""


class RouteHTTP(Record, frozen=True, kw_only=True):
    path_exact: str = ""
    path_prefix: str = ""
    path_regex: str = ""
    header: list[RouteHeader] | None = None
    query_param: list[RouteQueryParam] | None = None
    methods: list[str] | None = None
    case_insensitive: bool = False


class RouteMatch(Record, frozen=True, kw_only=True):
    http: RouteHTTP | None = None


class RouteDestination(Record, frozen=True, kw_only=True):
    request_timeout: Duration | None = None
    service: str = ""
    service_subset: str = ""
    namespace: str = ""
    prefix_rewrite: str = ""
    num_retries: int = 0
    retry_on_connect_failure: bool = False
    retry_on_status_codes: list[int] | None = None
    partition: str = ""
    idle_timeout: Duration | None = None
    retry_on: list[str] | None = None
    request_headers: HeaderModifiers | None = None
    response_headers: HeaderModifiers | None = None


class ServiceRoute(Record, frozen=True, kw_only=True):
    match: RouteMatch | None = None
    destination: RouteDestination | None = None


class ResolverSubset(Record, frozen=True, kw_only=True):
    filter: str = ""
    only_passing: bool = False


def round_weight(weight: float) -> int | float:
    """Round to two decimals. A whole number becomes an int, so that JSON shows it without a fraction, as Go does."""
    rounded = round(weight, 2)
    return int(rounded) if rounded == int(rounded) else rounded
