"""States and outputs of checks as the web UI shows them."""

from typing import Final

from discovery.model.records import (
    CRITICAL,
    MAINTENANCE,
    NODE_MAINTENANCE,
    PASSING,
    SERVICE_MAINTENANCE_PREFIX,
    WARNING,
    HealthCheck,
)

_MAX_OUTPUT: Final = 512


def find_state(check: HealthCheck) -> str:
    """Return passing, warning, critical or maintenance. An unknown status counts as a warning, as it does in DNS."""
    if check.status != CRITICAL:
        return PASSING if check.status == PASSING else WARNING
    is_maintenance = check.check_id == NODE_MAINTENANCE or check.check_id.startswith(SERVICE_MAINTENANCE_PREFIX)
    return MAINTENANCE if is_maintenance else CRITICAL


def shorten_output(check: HealthCheck) -> str:
    """Return the beginning of the output, or of the reason for the maintenance."""
    return (check.notes if find_state(check) == MAINTENANCE else check.output)[:_MAX_OUTPUT]
