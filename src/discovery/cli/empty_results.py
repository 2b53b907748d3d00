"""Explanation of a result that is empty because of ACLs, for all commands."""

import json
from collections.abc import Callable
from typing import Final

SET_TOKEN: Final = "Set -token-file or CONSUL_HTTP_TOKEN."
_MAX_EMPTY_BYTES: Final = 2048
"""Maximum size of a response that is decoded to see whether it is empty. A larger response counts as not empty."""


class EmptyResults:
    """Observer of a command's responses, which finds out whether ACLs may be the reason for an empty result."""

    def __init__(self) -> None:
        self._explanation = ""
        self._is_certain = False
        self._has_content = False
        self.reports_partial = False
        """Whether to explain a filtered result that is not empty, too."""

    def record(self, body: bytes, get_header: Callable[[str], str | None], token_source: str) -> None:
        """Record the response to a read. `token_source` is the flag or variable that set the token, or empty without a token."""
        is_filtered = get_header("X-Consul-Results-Filtered-By-ACLs") == "true"
        if not (is_filtered and self.reports_partial) and not _is_empty(body):
            self.record_content()
        elif is_filtered:
            self._is_certain = True
            self._explanation = explain_filtering(token_source)
        elif not (token_source or self._is_certain) and get_header("X-Consul-Default-ACL-Policy") == "deny":
            # Agents do not tell a caller without a token whether anything is missing.
            self._explanation = f"Results may be filtered by ACLs, and no token was given. {SET_TOKEN}"

    def record_content(self) -> None:
        """Record that the command has returned data or is not a query. `explain` then no longer guesses that ACLs hid results."""
        self._has_content = True

    def explain(self) -> str:
        """Return a line for stderr that says that ACLs may have hidden results, or an empty text if there is no sign of that."""
        return self._explanation if self._is_certain or not self._has_content else ""


def explain_filtering(token_source: str) -> str:
    """Return the explanation for a result from which ACLs have removed entries."""
    if not token_source:
        return f"Results are filtered by ACLs, and no token was given. {SET_TOKEN}"
    return (
        f"Results are filtered by ACLs: the token from {token_source} may not read them. "
        '"discovery acl token read -self" shows its policies.'
    )


def _is_empty(body: bytes) -> bool:
    """Return whether a response is missing, an empty collection, or an object whose lists are all empty."""
    if len(body) > _MAX_EMPTY_BYTES:
        return False
    try:
        document = json.loads(body or b"null")
    except ValueError:
        return False
    # The list of services has the tags of each service, which may be empty too. Pages have further fields.
    if isinstance(document, dict) and 0 < len(lists := [each for each in document.values() if isinstance(each, list)]) < len(
        document
    ):
        return not any(lists)
    return document in (None, [], {})
