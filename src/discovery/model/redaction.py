"""Removal of secrets from texts that are logged, shown or printed."""

import json
import re
from collections.abc import Iterable
from typing import Final

HIDDEN: Final = "hidden"
"""Replacement for a secret, same as in Consul."""

_MIN_SECRET_LENGTH: Final = 8
"""Minimum length of secrets that are searched for in texts. Shorter ones may be part of ordinary words."""
_PASSWORD_IN_URL: Final = re.compile(r"(://[^/\s:@?#]*:)[^/\s@?#]+(?=@)")
_SECRET_IN_PATH: Final = re.compile(r"(/v1/acl/(?:info|clone|destroy)/)[^/\s?\"']+")
"""Paths of the old endpoints for tokens, which contain their secrets."""
_ASSIGNED: Final = re.compile(
    r"((?:token|secret\w{0,40}|password|passwd|credentials?|access_key\w{0,40}|api_?key|private_key)=b?[\"']?)[^\s\"'&,;)\]}]+",
    re.IGNORECASE,
)
_HEADER: Final = re.compile(
    r"((?:authorization|cookie|x-(?:consul|vault|auth)-token)[\"']?\s*[:=,]\s*(?:b?[\"'])?)"
    # Consul's error before the bootstrap ends with "require authorization: ACL not found".
    r"(?!ACL not found)(?:(?:bearer|basic|digest|token)\s+)?[^\s\"',;)\]}]+",
    re.IGNORECASE,
)

_PRIVATE_KEY: Final = re.compile(r"(PRIVATE KEY-----)(?:[A-Za-z0-9+/=\s]|\\[nr])+")


def hide_credentials(text: str) -> str:
    """Return `text` without passwords in URLs, private keys, values of `token=` and similar names, and authorization headers."""
    text = _PASSWORD_IN_URL.sub(r"\1***", text)
    text = _SECRET_IN_PATH.sub(rf"\1{HIDDEN}", text)
    text = _ASSIGNED.sub(rf"\1{HIDDEN}", text)
    if "PRIVATE KEY-----" in text:
        text = _PRIVATE_KEY.sub(rf"\1{HIDDEN}", text)
    return _HEADER.sub(rf"\1{HIDDEN}", text)


class Redactor:
    """Hides the given secrets, and everything that looks like a credential."""

    def __init__(self, secrets: Iterable[str] = ()) -> None:
        long = [secret for secret in secrets if len(secret) >= _MIN_SECRET_LENGTH]
        longest_first = sorted({*long, *(json.dumps(secret)[1:-1] for secret in long)}, key=len, reverse=True)
        self._known = re.compile("|".join(map(re.escape, longest_first))) if longest_first else None

    def __call__(self, text: str) -> str:
        if self._known is not None:
            text = self._known.sub(HIDDEN, text)
        return hide_credentials(text)
