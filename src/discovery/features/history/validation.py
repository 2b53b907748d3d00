"""Validation of the `history` configuration block."""

from collections.abc import Iterator
from typing import Final

from discovery.config.decode import Settings
from discovery.config.error_collector import ErrorCollector
from discovery.config.options import Options

_MIN_BYTES: Final = 16 << 20


def validate(options: Options, errors: ErrorCollector) -> None:
    history = options.history
    if 0 < history.retention < 1:
        errors.add('history.retention cannot be less than 1s. To disable the history, use "0s"', "history.retention")
    if history.max_rows < 1:
        errors.add(f"history.max_rows cannot be {history.max_rows}. Must be greater than zero", "history.max_rows")
    if history.max_bytes < _MIN_BYTES:
        errors.add(f"history.max_bytes cannot be {history.max_bytes}. Must be at least {_MIN_BYTES}", "history.max_bytes")
    for prefix in history.kv_prefixes:
        if prefix.startswith("/"):
            errors.add(f'history.kv_prefixes entry "{prefix}" must not begin with "/". Remove the slash', "history.kv_prefixes")


def find_warnings(options: Options, settings: Settings) -> Iterator[str]:
    if "history.retention" not in settings and any(key.startswith("history.") for key in settings):
        yield 'history has no effect without history.retention. Set it to enable the history, for example to "30d".'
    if options.acl.tokens.history and options.server:
        yield "acl.tokens.history has no effect on a server, which records its own data. Only client agents need it."
