"""Host names and unsupported protections of the listeners and routes of API gateways. Pure."""

import re
from typing import Final

from discovery.model.mesh.config_entries import ConfigEntry
from discovery.validation.unsupported_fields import find_gaps

_ANY_HOST: Final = "*"
_HOST: Final = re.compile(r"\*|(\*\.)?[a-z0-9_.-]{1,253}")


def list_hosts(route: ConfigEntry, listener: ConfigEntry) -> list[str]:
    """Return the host names that both a route and a listener accept."""
    own = get_host(listener)
    names = [name for name in map(str.lower, route.get("Hostnames") or [own]) if _HOST.fullmatch(name)]
    return sorted({name if covers(own, name) else own for name in names if covers(own, name) or covers(name, own)})


def get_host(listener: ConfigEntry) -> str:
    return str(listener.get("Hostname") or _ANY_HOST).lower()


def has_valid_host(listener: ConfigEntry) -> bool:
    return bool(_HOST.fullmatch(get_host(listener)))


def covers(pattern: str, host: str) -> bool:
    """Return whether `pattern` accepts every name that `host` accepts. Both may have a wildcard.

    The dot of `*.example.com` is a part of the comparison, so that pattern does not cover `badexample.com`.
    """
    return host.endswith(pattern[1:]) if pattern.startswith(_ANY_HOST) else pattern == host


def find_unsupported(owner: ConfigEntry) -> str:
    """Return the name of an unsupported protection that a rule or one of its services requests, or an empty string."""
    findings = find_gaps("http-route", {"Rules": [owner]})
    return next((each.field.removeprefix("Rules.") for each in findings if each.is_protection), "")
