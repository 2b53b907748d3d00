"""External checks that no agent runs, as `status` and `doctor` describe them."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from discovery.base.error_kinds import UNAVAILABLE_KINDS

from .client import Client, StatusError
from .wording import format_names

PATH: Final = "/v1/internal/ui/frozen-checks"


def read_frozen_checks(client: Client) -> list[dict[str, Any]]:
    """Return the frozen checks. Earlier releases and Consul cannot list them. Raises `RequestError`."""
    try:
        checks: list[dict[str, Any]] = client._replace(empty_results=None).get(PATH).json()
    except StatusError as error:
        if error.status == 404 or error.kind in UNAVAILABLE_KINDS:
            return []
        raise
    return checks


def describe_frozen_checks(checks: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return a sentence for each cause."""
    names: dict[tuple[str, str], list[str]] = {}
    for each in checks:
        owner = f" of {format_names(each['Services'])}" if each["Services"] else ""
        names.setdefault((each["Agent"], each["Reason"]), []).append(f'"{each["CheckID"]}"{owner} on {each["Node"]}')
    return [
        f"These external checks keep their last status: {format_names(found)}. Cause{f' at {agent}' if agent else ''}: {reason}."
        for (agent, reason), found in names.items()
    ]
