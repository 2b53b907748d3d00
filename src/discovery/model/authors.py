"""Record of who made a change.

The leader adds the author to the log command. Only the change feed reads it, so the replicated state never depends on it.
"""

from functools import lru_cache
from typing import Final

import msgspec

MAX_TEXT_LENGTH: Final = 256
WITHOUT_TOKEN: Final = "anonymous"
"""Value of `switched_by` in a catalog request if the user turned maintenance mode on or off without sending a token.

`switched_by` normally has that user's token. For this value, servers record the anonymous token as the author.
"""
COMMAND_PREFIX: Final = "command:"
"""Prefix that marks `switched_by` in a catalog request as the ID of a remote command, instead of a user's token.

An agent uses it when a command that it received through the servers has turned maintenance mode on or off. The server then
records the author of that command as the author of the change.
"""
OBJECT_KINDS: Final = ("token", "policy", "role", "auth-method", "binding-rule")
"""Kinds under which the change feed records ACL objects."""
SESSION_KIND: Final = "session"
QUERY_KIND: Final = "query"
UNNAMED_QUERY_KIND: Final = "unnamed-query"
"""Kinds under which the change feed records sessions and prepared queries."""
HOLDER_KIND: Final = "holder"
CLAIMANT_KIND: Final = "claimant"
"""Kinds under which the change feed records the holder of an exclusive name, and its other healthy instances."""


class Author(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Author of a change: the token's accessor and description at that time, and the agent that received the request.

    Fields that are not known are empty.
    """

    accessor: str = ""
    description: str = ""
    agent: str = ""


@lru_cache(maxsize=256)
def build_author(accessor: str, description: str, received_by: str, datacenter: str) -> Author | None:
    """Return the author of a request, or None if neither its token nor the agent that received it is known.

    `datacenter` is the one that executes the request. If the agent is in that datacenter, its name gets no datacenter suffix.
    The cache keeps the arguments, so cut long ones first.
    """
    agent = received_by.removesuffix(f".{datacenter}")[:MAX_TEXT_LENGTH]
    return Author(accessor, description[:MAX_TEXT_LENGTH], agent) if accessor or agent else None


def shorten_id(secret_id: str) -> str:
    """Return the first 48 bits of the ID of a session or of a query without a name. They identify it, but give no access."""
    return secret_id[:13]


def name_query(query_id: str, name: str, *, is_template: bool) -> tuple[str, str]:
    """Return the kind and the name under which the change feed records a prepared query."""
    return (QUERY_KIND, name) if name or is_template else (UNNAMED_QUERY_KIND, shorten_id(query_id))


def name_receiver(node: str, datacenter: str) -> str:
    """Return the value of `Request.received_by` for an agent."""
    return f"{node}.{datacenter}"
