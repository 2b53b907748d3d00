"""Scheduled backups of a server."""

from typing import Final

from discovery.model.feature import Feature, Metric

LAST_SAVED: Final = Metric("backup.last_saved", "gauge", "Unix time of the newest backup")
SIZE_BYTES: Final = Metric("backup.size_bytes", "gauge", "Size of the newest backup")
OVERDUE_SECONDS: Final = Metric("backup.overdue_seconds", "gauge", "Time since the next backup became due")
CONSECUTIVE_FAILURES: Final = Metric("backup.consecutive_failures", "gauge", "Failed backups since the last success")

FEATURE: Final = Feature(
    package=__name__,
    is_enabled=lambda options: options.server and bool(options.backup.directory),
    keys=("backup.",),
    metrics=(LAST_SAVED, SIZE_BYTES, OVERDUE_SECONDS, CONSECUTIVE_FAILURES),
)
