"""Texts for the errors of ranges in a save or a restore."""

from discovery.base.errors import NoLeader


def describe_failure(error: Exception) -> str:
    """Return the cause of a failed call without Consul's text for `NoLeader`. Consul's agents would forward only that text."""
    if isinstance(error, NoLeader):
        return error.reason or "the leader changed"
    return 'timed out, see "range list"' if isinstance(error, TimeoutError) else str(error)
