"""Watches in the configuration: what each one queries, and its handler.

Source: Consul documentation (watches), and the error messages of its agent.
"""

import os
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec

from discovery.config.error_collector import ErrorCollector
from discovery.config.options import Options
from discovery.model.watches import WatchQuery, build_query
from discovery.syntax.duration import Duration, InvalidDuration
from discovery.syntax.field_names import match_fields

_COMMON_KEYS: Final = frozenset({"type", "datacenter", "token", "handler_type", "handler", "args", "http_handler_config"})


class HttpHandler(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Request that delivers each result. `path` is a URL."""

    path: str
    method: str = ""
    header: dict[str, list[str]] = {}
    timeout: str = ""
    tls_skip_verify: bool = False

    @property
    def timeout_seconds(self) -> float:
        return Duration.parse(self.timeout or "10s").seconds


class Watch(msgspec.Struct, frozen=True):
    query: WatchQuery
    handler: tuple[str, ...] | HttpHandler
    """Command with its arguments, or HTTP request."""


class _Block(msgspec.Struct, frozen=True):
    """Keys of one entry of `watches`, with their types."""

    type: str = ""
    datacenter: str = ""
    token: str = ""
    handler_type: str = ""
    handler: str = ""
    args: tuple[str, ...] = ()
    http_handler_config: HttpHandler | None = None
    key: str = ""
    prefix: str = ""
    service: str = ""
    service_id: str = ""
    state: str = ""
    name: str = ""
    filter: str = ""
    tag: str | tuple[str, ...] = ()
    passingonly: bool = False
    stale: bool = False


def validate(options: Options, errors: ErrorCollector) -> None:
    try:
        read_watches(options)
    except ValueError as error:
        errors.add_for_item(str(error))


def read_watches(options: Options) -> list[Watch]:
    """Return the configured watches. Raises `ValueError` for the first invalid one."""
    watches = []
    for position, values in enumerate(options.watches):
        try:
            watches.append(_read_watch(values))
        except (ValueError, InvalidDuration, msgspec.ValidationError) as error:
            raise ValueError(f"watches[{position}]: {error}") from None
    return watches


def _read_watch(values: Mapping[str, object]) -> Watch:
    values = match_fields(_unwrap_blocks(values), _Block)
    handler = match_fields(values.get("http_handler_config"), HttpHandler)
    block = msgspec.convert({**values, "http_handler_config": handler}, _Block)
    query = build_query(block.type, {name: getattr(block, name, None) for name in values.keys() - _COMMON_KEYS})
    params = {**query.params, "dc": block.datacenter, "token": block.token}
    return Watch(query._replace(params={name: value for name, value in params.items() if value}), _read_handler(block))


def _unwrap_blocks(value: Any) -> Any:
    """Replace each list of one block by that block. Both mean the same in HCL, and in JSON that was generated from it."""
    if isinstance(value, list) and len(value) == 1 and isinstance(value[0], Mapping):
        value = value[0]
    return {name: _unwrap_blocks(item) for name, item in value.items()} if isinstance(value, Mapping) else value


def _read_handler(block: _Block) -> tuple[str, ...] | HttpHandler:
    if block.handler_type not in ("", "script", "http"):
        raise ValueError(f"Handler type '{block.handler_type}' not recognized, expected 'script' or 'http'")
    is_http = block.handler_type == "http"
    if block.http_handler_config and not is_http:
        raise ValueError('http_handler_config requires handler_type = "http"')
    count = is_http + bool(block.args) + bool(block.handler)
    if count != 1:
        problem = "Only one watch handler allowed" if count else "Must define a watch handler"
        raise ValueError(f'{problem}: set either args, handler, or handler_type = "http"')
    if is_http:
        return _check_http_handler(block.http_handler_config)
    return block.args or (os.environ.get("SHELL") or "/bin/sh", "-c", block.handler)


def _check_http_handler(handler: HttpHandler | None) -> HttpHandler:
    if handler is None:
        raise ValueError("Handler type 'http' requires 'http_handler_config' to be set")
    url = urlsplit(handler.path)
    if url.scheme not in ("http", "https") or not url.hostname:
        raise ValueError("http_handler_config.path must be a URL that starts with http:// or https://")
    if handler.timeout_seconds <= 0:
        raise ValueError(f'http_handler_config.timeout cannot be "{handler.timeout}", expected a positive duration')
    return handler
