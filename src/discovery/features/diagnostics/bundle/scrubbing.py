"""Removal of secrets from the documents of a bundle.

The agent hides the secrets that it knows. A bundle leaves the organization, so it also omits the free text in which operators put
passwords that no pattern can find, such as the arguments of a script.
"""

import re
from typing import Final

from discovery.config.secrets import is_secret_name
from discovery.model.redaction import HIDDEN, Redactor

_FREE_TEXT_NAME: Final = re.compile(
    r"(services|checks|watches|entries|caconfig|meta|statsdtags|args|command|script|handler|output|stderr|body|payload|notes)$",
    re.IGNORECASE,
)
_PROGRAM_MESSAGE: Final = re.compile(r"\b(handler|script|command)\b")
"""Log messages about programs of the operator, whose errors quote their output."""
_URL: Final = re.compile(r"(https?://)(?:[^/\s\"]*@)?([^/?\s\"']*)([^\s\"]*)")
_QUERY_VALUE: Final = re.compile(r"([?&][\w-]+=)[^&\s\"]+")


def scrub(value: object, redact: Redactor) -> object:
    """Return a copy of a JSON document without secrets."""
    if isinstance(value, dict):
        if "error" in value and _PROGRAM_MESSAGE.search(str(value.get("@message"))):
            value = {**value, "error": HIDDEN}
        return {name: _scrub_field(name, item, redact) for name, item in value.items()}
    if isinstance(value, list):
        return [scrub(item, redact) for item in value]
    if isinstance(value, str):
        text = _URL.sub(lambda url: url[1] + url[2] + (f"/{HIDDEN}" if url[3] else ""), redact(value))
        return _QUERY_VALUE.sub(rf"\1{HIDDEN}", text)
    return value


def _scrub_field(name: str, value: object, redact: Redactor) -> object:
    # Statistics are numbers and states, with names such as `checks` and `encrypted`.
    if name == "Stats" or not value or isinstance(value, int | float):
        return value
    return HIDDEN if is_secret_name(name) or _FREE_TEXT_NAME.search(name) else scrub(value, redact)
