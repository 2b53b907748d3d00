"""The commands `doctor`, `debug` and `troubleshoot`, and `/debug/pprof/`."""

from typing import Final

from discovery.model.feature import Feature

FEATURE: Final = Feature(
    package=__name__,
    paths=("/debug/pprof/",),
    cli={
        "debug": "Collects a debug bundle for a bug report, with secrets removed",
        "doctor": "Diagnoses problems with an agent and its cluster",
        "troubleshoot": "Diagnoses network problems",
    },
)
