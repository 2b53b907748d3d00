"""Author of a change. The leader adds it to the command, and only the change feed reads it: the state never depends on it."""

from functools import lru_cache
from typing import Final

import msgspec

MAX_TEXT_LENGTH: Final = 256
WITHOUT_TOKEN: Final = "anonymous"
"""`switched_by` of a request without a token. Servers take it for the anonymous token."""
COMMAND_PREFIX: Final = "command:"
"""Start of a `switched_by` that is no token, but the ID of a command that an agent has received through the servers."""


class Author(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Token of a change as it was then, and the agent that has received the request. What is not known is empty."""

    accessor: str = ""
    description: str = ""
    agent: str = ""


@lru_cache(maxsize=256)
def build_author(accessor: str, description: str, received_by: str, datacenter: str) -> Author | None:
    """Return the author of a request that is executed in `datacenter`, or None if nothing is known about it."""
    agent = received_by.removesuffix(f".{datacenter}")[:MAX_TEXT_LENGTH]
    return Author(accessor, description[:MAX_TEXT_LENGTH], agent) if accessor or agent else None


def name_receiver(node: str, datacenter: str) -> str:
    """Return the value of `Request.received_by` for an agent."""
    return f"{node}.{datacenter}"
