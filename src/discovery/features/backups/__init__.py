"""Scheduled backups of a server."""

from typing import Final

from discovery.model.feature import Feature

FEATURE: Final = Feature(
    package=__name__,
    is_enabled=lambda options: options.server and bool(options.backup.directory),
    keys=("backup.",),
)
