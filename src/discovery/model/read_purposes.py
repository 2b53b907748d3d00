"""Header in which a client of the HTTP API says why it reads. A request without it, or with an unknown value, is a lookup."""

from typing import Final

PURPOSE_HEADER: Final = "X-Discovery-Purpose"

INSPECT: Final = "inspect"
"""The result is for an operator, so the request is not a lookup. Our commands, the web UI and SQL send this."""
WATCH: Final = "watch"
"""The request belongs to a watch, even if it does not wait."""
UPSTREAM: Final = "upstream"
"""A proxy looks up an upstream. A space and the percent-encoded name of the proxy's service follow."""

COUNTING_HEADER: Final = "X-Discovery-Counts-Lookups"
"""Header of the responses to `maint` and `services drain` while callers are recorded. Only then do they ask for callers."""
