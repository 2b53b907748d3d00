"""Types of configuration values, and how the values of several sources are combined."""

from enum import StrEnum
from typing import Final


class ValueType(StrEnum):
    """Type of a configuration value. Each member's string completes the error message "expected ..."."""

    BOOL = "true or false"
    INT = "a whole number"
    FLOAT = "a number"
    TEXT = "a string in quotes"
    SECRET = "a secret string in quotes"
    """Text that is never shown or logged: a token, key or password."""
    URL = "a URL in quotes"
    """URL that may contain a password, which is never shown or logged."""
    DURATION = 'a duration in quotes such as "10s"'
    DURATION_TEXT = 'a duration in quotes, for example "10s"'
    """A duration that is validated, but stored as text.

    This member's string must differ from that of `DURATION`, because an enum treats members with equal values as one member.
    """
    ADDRESS = "an IP address in quotes"
    ADDRESSES = "IP addresses in quotes, separated by spaces"
    HOSTS = "a list of hosts in quotes"
    TEXTS = "a list of strings in quotes"
    MAP = "a block of strings"
    DURATIONS = 'a block of durations such as "10s"'
    HEADERS = "a block of lists of strings"
    SERVICES = "service definitions"
    CHECKS = "check definitions"
    OBJECT = "a block"
    """A block whose keys are not validated."""
    OBJECTS = "a list of blocks"
    """Blocks whose keys are not validated."""


LISTS: Final = frozenset({ValueType.TEXTS, ValueType.HOSTS, ValueType.SERVICES, ValueType.CHECKS, ValueType.OBJECTS})
"""Types whose values from several sources are concatenated."""
MAPS: Final = frozenset({ValueType.MAP, ValueType.DURATIONS, ValueType.OBJECT})
"""Types whose values from several sources are merged by key."""
