"""Web UI: its pages and the code that serves them. The `status` feature computes the summaries that they show."""

from typing import Final

from discovery.model.feature import Feature

FEATURE: Final = Feature(
    package=__name__,
    is_enabled=lambda options: options.ui,
    home=lambda options: options.ui_path,
    requires=("status",),
)
