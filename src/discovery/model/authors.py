"""Author of a change. The leader adds it to the command, and only the change feed reads it: the state never depends on it."""

from functools import lru_cache
from typing import Final

import msgspec

MAX_TEXT_LENGTH: Final = 256
WITHOUT_TOKEN: Final = "anonymous"
"""Value of `switched_by` if maintenance mode was switched without a token. Servers record the anonymous token as the author."""
COMMAND_PREFIX: Final = "command:"
"""Prefix of a `switched_by` value that has the ID of a remote command instead of a token.

It is used when an agent switches maintenance mode because of a command that it received through the servers.
"""


class Author(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Author of a change: the token's accessor and description at that time, and the agent that received the request.

    Fields that are not known are empty.
    """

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
