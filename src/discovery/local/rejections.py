"""Record of how long the servers have been rejecting each part of an agent's sync.

Only a repeated rejection shows that a problem lasts. The age of the first one does not, because an agent in a large pool waits
several minutes before it tries again. Each record is timed separately, so that the short rejections of a rollout do not add up.
"""

from typing import Final

from discovery.base.error_kinds import OUTAGE_KINDS, ErrorKind
from discovery.base.errors import DiscoveryError

from .diff import SyncPlan

type Subject = tuple[str, str]
"""Kind (`Node`, `Service` or `Check`) and ID of a record."""
CATALOG_READ: Final[Subject] = ("Read", "")
"""Subject for the reads of a full sync."""
_LASTING_SECONDS: Final = 120.0


class Rejections:
    def __init__(self) -> None:
        self._times: dict[Subject, tuple[float, float]] = {}
        """Times of the first and of the latest rejection."""

    def record(self, subject: Subject, error: DiscoveryError, now: float) -> None:
        """Record a failed call. Ignore an outage, which says nothing about the subject and has its own alerts."""
        if error.kind not in OUTAGE_KINDS and error.kind is not ErrorKind.OUTCOME_UNKNOWN:
            first, _ = self._times.get(subject, (now, now))
            self._times[subject] = first, now

    def forget(self, subject: Subject) -> None:
        self._times.pop(subject, None)

    def retain(self, plan: SyncPlan, node: str) -> None:
        """Forget the records that no longer differ from the catalog, such as a rejected service that was deregistered."""
        pending = {
            CATALOG_READ,
            *([("Node", node)] if plan.register_node else []),
            *(("Service", key) for key in (*plan.register_services, *plan.deregister_services)),
            *(("Check", key) for key in (*plan.register_checks, *plan.deregister_checks)),
        }
        self._times = {subject: times for subject, times in self._times.items() if subject in pending}

    def __bool__(self) -> bool:
        return bool(self._times)

    def has_lasting(self) -> bool:
        return any(latest - first >= _LASTING_SECONDS for first, latest in self._times.values())
