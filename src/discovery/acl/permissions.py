"""Permissions that a request needs: a kind of access to a resource."""

from enum import IntEnum
from typing import Final

import msgspec

ACL: Final = "acl"
AGENT: Final = "agent"
EVENT: Final = "event"
INTENTION: Final = "intention"
KEY: Final = "key"
KEYRING: Final = "keyring"
MESH: Final = "mesh"
NODE: Final = "node"
OPERATOR: Final = "operator"
PEERING: Final = "peering"
QUERY: Final = "query"
SERVICE: Final = "service"
SESSION: Final = "session"

UNNAMED: Final = frozenset({ACL, KEYRING, MESH, OPERATOR, PEERING})
"""Resources that rules protect as a whole. All others have names, for example of a service."""


class Access(IntEnum):
    """Level of access. Each level includes the lower ones."""

    DENY = 0
    READ = 1
    LIST = 2
    WRITE = 3


class Permission(msgspec.Struct, frozen=True):
    """Access that a request needs to the object `name` of a resource. For sessions and agents, `name` is the name of their node.

    With `is_prefix`, the request needs access to all objects whose names begin with `name`, for example to delete a tree of keys.
    """

    resource: str
    access: Access
    name: str = ""
    is_prefix: bool = False

    def __str__(self) -> str:
        """Return the permission without the name, for example `service:write`."""
        return f"{self.resource}:{self.access.name.lower()}"
