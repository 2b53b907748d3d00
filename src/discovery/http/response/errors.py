"""HTTP replies for errors. All errors of the API pass through this module."""

import logging

from discovery.acl.identity import add_token_source
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, NoLeader, is_moved
from discovery.telemetry import fields

from .cache_policy import EMPTY_META_HEADERS
from .reply import ERROR_TEXT, NO_TYPE, Reply, header

_log = logging.getLogger(__name__)


def text_reply(status: int, text: str, *, headers: bytes = b"", close: bool = False) -> Reply:
    """Return a plain-text reply. It has no content type if `text` is empty. After a 413 the connection is closed."""
    return Reply(status, text.encode("utf-8", "replace"), ERROR_TEXT if text else NO_TYPE, headers, close=close or status == 413)


def error_reply(error: DiscoveryError, *, with_meta: bool, token_source: str = "") -> Reply:
    """Return the reply for an expected error.

    With `with_meta`, a 403, 404 or 500 includes the query headers with zero values, as at some of Consul's endpoints.
    `token_source` says where the request's token came from, and is added to the text of a "Permission denied" error.
    """
    if is_moved(error):
        # Its status is for routers. Clients repeat a request only after a status of 500 or more.
        error = NoLeader("its keys are moving to another Raft group; try again")
    headers = EMPTY_META_HEADERS if with_meta and error.status in (403, 404, 500) else b""
    if isinstance(error, NoLeader) and error.reason:
        return text_reply(500, str(error), headers=headers + header("X-Consul-Reason", error.reason))
    names_source = token_source and error.kind is ErrorKind.PERMISSION_DENIED
    text = add_token_source(error.text, token_source) if names_source else error.text
    return text_reply(error.status, text, headers=headers)


def internal_error_reply(error: Exception, method: str, path: str) -> Reply:
    """Return the reply for a bug in this binary. The traceback goes to the log, not to the client."""
    _log.error("request failed with an internal error", exc_info=error, extra=fields(method=method, path=path))
    return text_reply(500, f"Internal error ({type(error).__name__}); see the agent's log")
