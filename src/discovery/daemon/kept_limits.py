"""Limits on stored data that remain in effect when their setting disappears from the configuration.

A setting can be lost by mistake, for example when a file is replaced. If its default is lower, the next start would delete the
data that the higher limit has allowed. So the agent stores such a limit in its data directory, and only a setting lowers it.
"""

import logging
import re
from pathlib import Path
from typing import Final

from discovery.storage.files import atomic_write
from discovery.telemetry import fields

from .features import AgentContext

_log = logging.getLogger(__name__)

_UNLIMITED: Final = 0


def keep_limit(agent: AgentContext, key: str, value: int, default: int) -> int:
    """Return the limit to apply for the configuration key `key`, whose option has `value`. A limit of 0 means none."""
    if agent.options.dev_mode:
        return value
    path = Path(agent.options.data_dir, f"{key}.limit")
    if agent.is_configured(key):
        _store(path, key, value if value == _UNLIMITED or value > default else None)
        return value
    try:
        kept = _parse(path.read_bytes())
    except FileNotFoundError:
        return value
    except (OSError, ValueError) as error:
        _log.warning(
            "setting is missing and its last value cannot be read, so no limit applies; set it explicitly",
            extra=fields(setting=key, file=path, error=error),
        )
        return _UNLIMITED
    if kept != _UNLIMITED and kept <= value:
        return value
    _log.warning(
        "setting is missing, and keeps its last value because its default would remove data; set it explicitly",
        extra=fields(setting=key, value=kept, default=value),
    )
    return kept


def _parse(content: bytes) -> int:
    # Without the line's end, the file may have lost digits.
    if not re.fullmatch(rb"[0-9]+\n", content):
        raise ValueError("the file is corrupt")
    return int(content)


def _store(path: Path, key: str, limit: int | None) -> None:
    try:
        if limit is None:
            path.unlink(missing_ok=True)
        else:
            atomic_write(path, f"{limit}\n".encode())
    except OSError as error:
        _log.warning(
            "cannot store the value of a limit, so keep its setting in the configuration",
            extra=fields(setting=key, file=path, error=error),
        )
