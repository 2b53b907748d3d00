"""The commands `doctor`, `debug` and `troubleshoot`, and `/debug/pprof/`."""

from typing import Final

from discovery.model.feature import Feature

FEATURE: Final = Feature(
    package=__name__,
    paths=("/debug/pprof/",),
    requires=("mesh",),
)
