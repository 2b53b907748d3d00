"""Addresses for `retry_join` from AWS (with botocore) and Kubernetes (with kubernetes-asyncio).

A failed lookup, also for a missing library, is only logged: the agent may still join through its other entries.
"""

from typing import Final

from discovery.model.feature import Feature

FEATURE: Final = Feature(
    package=__name__,
    is_enabled=lambda options: any("=" in entry for entry in (*options.retry_join, *options.retry_join_wan)),
    extra="cloud",
)
