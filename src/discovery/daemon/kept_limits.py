"""Limits on stored data that remain in effect when their setting disappears from the configuration.

A setting can be lost by mistake, for example when a file is replaced. If its default is lower, the next start would delete the
data that the higher limit has allowed. So the agent stores such a limit in its data directory, and only a setting lowers it.
"""

import logging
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
    try:
        if agent.is_configured(key):
            if value == _UNLIMITED or value > default:
                atomic_write(path, f"{value}\n".encode())
            else:
                path.unlink(missing_ok=True)
        elif path.exists():
            kept = int(path.read_bytes())
            if kept == _UNLIMITED or kept > value:
                _log.warning(
                    "setting is missing, and keeps its last value because its default would remove data; set it explicitly",
                    extra=fields(setting=key, value=kept, default=value),
                )
                return kept
    except (OSError, ValueError) as error:
        _log.warning(
            "cannot use the file with the last value of a limit, so the default applies without the setting; set it explicitly",
            extra=fields(setting=key, file=path, error=error),
        )
    return value
