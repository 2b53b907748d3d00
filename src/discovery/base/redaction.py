"""Removal of secrets from texts that are logged, shown or printed."""

import json
import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

HIDDEN: Final = "hidden"
"""Replacement for a secret, same as in Consul."""

_MIN_SECRET_LENGTH: Final = 8
"""Minimum length of secrets that are searched for in texts. Shorter ones may be part of ordinary words."""
_PASSWORD_IN_URL: Final = re.compile(r"(://[^/\s:@?#]*:)[^/\s?#]+(?=@)")
_API_PATH: Final = re.compile(r"/v1/[^\s?\"']+")
_TOKEN_ROUTES: Final = frozenset(("v1", "acl", name) for name in ("info", "clone", "destroy", "token"))
"""Segments that precede the ID of a token in a path. The old endpoints take the secret, and `token` takes the accessor."""
_NOT_SECRET: Final = re.compile(r"(?:self|ACCESSOR)\W*")
_UUID_START: Final = re.compile(r"[0-9a-fA-F]{8}-")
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
_PUNCTUATION: Final = re.compile("[:=,/]|-----")
"""Each pattern of `hide_credentials` needs one of these."""

_PRIVATE_KEY: Final = re.compile(r"(PRIVATE KEY-----)(?:[A-Za-z0-9+/=\s]|\\[nr])+")
_KEY_BLOCK: Final = re.compile(r"-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----.*?(?:-----END [A-Z ]{0,40}-----\s*|\Z)", re.DOTALL)
_URL: Final = re.compile(
    r"([a-z][a-z0-9+.-]*://|)"
    # A password with an unescaped `/`, `?` or `#` makes the port invalid. The user then extends to the last `@`.
    r"(?:([^/?#@\[:]*:(?!\d*(?:[/?#]|\Z))[^/?#@]*[/?#].*|[^/?#]*)@)?"
    r"([^?#]*)(.*)",
    re.IGNORECASE | re.DOTALL,
)
_URL_IN_TEXT: Final = re.compile(r"https?://\S+", re.IGNORECASE)
_PROGRAM: Final = re.compile(r"[^\s=]*")


class UrlParts(NamedTuple):
    """URL that may be invalid, split by where credentials can be: in `user` and `query`."""

    scheme: str
    """Scheme with `://`."""
    user: str
    """User and password, without `@`."""
    location: str
    """Host, port and path."""
    query: str
    """Query and fragment, with the first `?` or `#`."""


def split_url(url: str) -> UrlParts:
    parts = _URL.match(url)
    assert parts is not None, "each part of the pattern is optional"
    return UrlParts(*parts.groups(""))


def strip_url(url: str) -> str:
    """Return the scheme, host and path of a URL, which is all that a text may show of a URL that a user has configured."""
    parts = split_url(url)
    return parts.scheme + parts.location


def strip_urls(text: str) -> str:
    """Return `text` with `strip_url` applied to each HTTP URL in it."""
    return _URL_IN_TEXT.sub(lambda url: strip_url(url[0]), text)


def hide_arguments(command: Sequence[str], hidden: str = HIDDEN) -> list[str]:
    """Return the program of a command, and `hidden` for each argument. A whole command line counts as an argument."""
    return [word if position == 0 and _PROGRAM.fullmatch(word) else hidden for position, word in enumerate(command)]


def remove_private_keys(pem: str) -> str:
    """Return PEM text without its private keys. Files often have a certificate together with its key."""
    return _KEY_BLOCK.sub("", pem)


def has_private_key(value: object) -> bool:
    """Return whether a text, or any part of a decoded JSON value, contains a private key in PEM."""
    return "PRIVATE KEY-----" in str(value)


def hide_secret_in_path(path: str, hidden: str = HIDDEN) -> str:
    """Return a decoded path of the API with `hidden` instead of the ID of a token, also with doubled slashes or dot segments.

    Users confuse the two IDs of a token, so an accessor is hidden too. Its first eight digits remain, to identify the token.
    """
    if "acl" not in path:
        return path
    segments = path.split("/")
    parents: list[str] = []
    for position, segment in enumerate(segments):
        if segment == "..":
            del parents[-1:]
        elif segment not in ("", "."):
            if tuple(parents[-3:]) in _TOKEN_ROUTES:
                rest = "/".join(segments[position:])
                if parents[-1] == "token":
                    if _NOT_SECRET.fullmatch(rest):
                        return path
                    start = _UUID_START.match(rest)
                    hidden = (start[0] if start else "") + hidden + ("/clone" if rest.endswith("/clone") else "")
                return "/".join([*segments[:position], hidden])
            parents.append(segment)
    return path


def hide_credentials(text: str) -> str:
    """Return `text` without passwords in URLs, private keys, values of `token=` and similar names, and authorization headers."""
    if not _PUNCTUATION.search(text):
        return text
    text = _PASSWORD_IN_URL.sub(r"\1***", text)
    text = _API_PATH.sub(lambda path: hide_secret_in_path(path[0]), text)
    text = _ASSIGNED.sub(rf"\1{HIDDEN}", text)
    if has_private_key(text):
        text = _PRIVATE_KEY.sub(rf"\1{HIDDEN}", text)
    return _HEADER.sub(rf"\1{HIDDEN}", text)


class Redactor:
    """Callable that replaces the given secrets in a text, and everything else that looks like a credential."""

    def __init__(self, secrets: Iterable[str] = ()) -> None:
        long = [secret for secret in secrets if len(secret) >= _MIN_SECRET_LENGTH]
        longest_first = sorted({*long, *(json.dumps(secret)[1:-1] for secret in long)}, key=len, reverse=True)
        self._known = re.compile("|".join(map(re.escape, longest_first))) if longest_first else None

    def __call__(self, text: str) -> str:
        if self._known is not None:
            text = self._known.sub(HIDDEN, text)
        return hide_credentials(text)
