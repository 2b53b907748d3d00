"""Description of each kind of object: its files, its validation, and its requests."""

from typing import Final

from .acl import Policies, Roles
from .base import Kind
from .config import ConfigEntries
from .external import ExternalNodes
from .keys import Keys
from .queries import Queries

KEYS: Final = Keys()
KINDS: Final[dict[str, Kind]] = {
    kind.name: kind for kind in (Policies(), Roles(), ConfigEntries(), ExternalNodes(), Queries(), KEYS)
}
"""Kinds by name. An object may depend on those of an earlier kind, so deletions have the reverse order."""
