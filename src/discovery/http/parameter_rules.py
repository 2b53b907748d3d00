"""Errors and warnings about query parameters that would not have the effect that the client may expect.

The documentation of a handler (`openapi/operation.py`) tells which parameters it reads. Other parameters are never rejected in
general, because clients send many that are harmless.
"""

from functools import cache
from typing import Final

from discovery.base.errors import InvalidRequest
from discovery.syntax.go_text import go_quote, parse_bool

from .openapi.operation import find_operation
from .request.context import RequestContext
from .request.parameters import NARROWING, PARAMETERS
from .routes import Handler

_CONDITIONS: Final = frozenset({"cas", "acquire", "release"})
_LOCAL_CATALOG_PATHS: Final = (
    "/v1/catalog/", "/v1/health/", "/v1/internal/ui/", "/v1/events/", "/v1/history/", "/v1/callers", "/v1/txn",
)  # fmt: skip
"""Paths whose handlers would read or change the local catalog if they ignored `?peer`."""
_BOOLEAN_ONLY: Final = frozenset({"connect", "local-only", "passing", "pem"})
"""Flags for which Consul rejects other values than Boolean ones."""


def check_parameters(context: RequestContext, handler: Handler) -> None:
    """Add warnings about unclear flags to `context`, and record the narrowing parameters that `handler` does not read.

    Raises `InvalidRequest` for a condition, a cluster peer or a limit on a deletion that would be ignored, and for a flag that
    needs a Boolean value.
    """
    params = context.params
    known = _list_parameters(handler)
    is_write = context.method not in ("GET", "HEAD")
    for name in params:
        if name in known:
            continue
        if is_write and name in _CONDITIONS:
            raise InvalidRequest(f"This request does not support the condition ?{name}, and was not executed")
        if name == "peer" and params.get(name) and context.path.startswith(_LOCAL_CATALOG_PATHS):
            raise InvalidRequest("This request does not support ?peer, and was not executed. Remove the parameter.")
        if name in NARROWING and (name == "passing" or params.get(name)):
            if context.method == "DELETE" or context.path.startswith("/v1/catalog/deregister"):
                raise InvalidRequest(f"This request cannot be narrowed by ?{name}, so nothing was deleted. Remove the parameter.")
            context.ignored.append(name)
    for name, value in params.unclear_flags.items():
        if name not in known:
            continue
        if name in _BOOLEAN_ONLY or (is_write and name == "recurse"):
            _require_boolean(name, value)
        state, advice = ("on", "off, leave it out") if name in params else ("off", f"on, send ?{name}=true")
        context.warn([f"The flag ?{name} is {state} with the value {go_quote(value)}. To turn it {advice}."])


def _require_boolean(name: str, value: str) -> None:
    try:
        parse_bool(value or "true")
    except ValueError:
        # Clients may compare the text of Consul's error for `passing`.
        advice = "" if name == "passing" else f": {go_quote(value)}, expected true or false"
        raise InvalidRequest(f"Invalid value for ?{name}{advice}") from None


@cache
def _list_parameters(handler: Handler) -> frozenset[str]:
    """Return the names of the query parameters that `handler` reads."""
    operation = find_operation(handler)
    return frozenset(PARAMETERS[name].name or name for each in (operation, *operation.variants.values()) for name in each.params)
