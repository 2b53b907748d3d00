"""Decorator that documents an API handler. `/v1/openapi.json` is generated from this documentation."""

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from discovery.http.request.parameters import PARAMETERS
from discovery.http.routes import Handler

# Names of query parameters that several operations share.
COMMON: Final = ("dc", "token", "pretty")
CONSISTENCY: Final = ("stale", "consistent", "leader", "max_stale")
BLOCKING: Final = ("index", "wait")
READ: Final = (*COMMON, *CONSISTENCY, *BLOCKING)
"""Parameters of each query that servers process."""
CATALOG: Final = (*READ, "peer")
CHECKS: Final = (*CATALOG, "filter", "near", "node-meta")
INSTANCES: Final = (*CHECKS, "cached", "tag")


class Operation(msgspec.Struct, frozen=True):
    """Documentation of one operation.

    `subpath` is the OpenAPI path template for the part after the route's path. `body` and `reply` are the Python types of the
    JSON values; `bytes` stands for arbitrary data, and a string for a media type other than JSON. `variants` are further
    operations of the same handler, by their `subpath`.

    If two types have the same name, the OpenAPI document qualifies them with their modules. It does the same with the
    arguments of a generic type. `type_names` declares such names, so that moving a module does not rename types in generated
    clients.
    """

    summary: str
    subpath: str = ""
    params: tuple[str, ...] = ()
    body: Any = None
    reply: Any = None
    variants: Mapping[str, Operation] = {}
    type_names: Mapping[type, str] = {}

    def __post_init__(self) -> None:
        if unknown := [name for name in self.params if name not in PARAMETERS]:
            raise ValueError(f"unknown query parameters {unknown}: add them to PARAMETERS in http/request/parameters.py")


_operations: Final[dict[Handler, Operation]] = {}


def documented[H: Handler](
    summary: str,
    *,
    subpath: str = "",
    params: tuple[str, ...] = (),
    body: Any = None,
    reply: Any = None,
    variants: Mapping[str, Operation] | None = None,
    type_names: Mapping[type, str] | None = None,
) -> Callable[[H], H]:
    """Document the decorated handler. See `Operation` for the arguments. Raises `ValueError` for an unknown parameter."""

    def register(handler: H) -> H:
        _operations[handler] = Operation(summary, subpath, params, body, reply, variants or {}, type_names or {})
        return handler

    return register


def find_operation(handler: Handler) -> Operation:
    """Return the documentation of `handler`. Raises `KeyError` if it has none."""
    return _operations[handler]
