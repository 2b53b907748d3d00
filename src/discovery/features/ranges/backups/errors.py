"""Error messages for range failures during a backup or restore."""

from discovery.base.errors import NoLeader


def describe_failure(error: Exception) -> str:
    """Return why a call failed. Avoid Consul's `NoLeader` text, because Consul agents would forward only that text."""
    if isinstance(error, NoLeader):
        return error.reason or "the leader changed"
    return 'timed out, see "range list"' if isinstance(error, TimeoutError) else str(error)
