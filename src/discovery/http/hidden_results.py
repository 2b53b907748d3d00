"""Tells a watch when ACLs may be the reason for its empty result.

Consul's `X-Consul-Results-Filtered-By-ACLs` is not enough: anonymous callers never get it, and neither does the event list.
In these two cases only the token's rules decide, so the response does not reveal whether a hidden object exists.
"""

import logging
from typing import Final

from msgspec.structs import replace

from discovery.acl.authorizer import Authorizer
from discovery.acl.permissions import EVENT, KEY, Access
from discovery.base.errors import DiscoveryError
from discovery.http.request.context import RequestContext
from discovery.http.response.cache_policy import RESULTS_FILTERED
from discovery.http.response.reply import Reply, header
from discovery.model.read_purposes import PURPOSE_HEADER, WATCH
from discovery.model.watches import HIDDEN_HEADER, ReadRule, list_needed_rules
from discovery.telemetry import fields

_log = logging.getLogger(__name__)

EMPTY_BODIES: Final = (b"", b"[]", b"{}", b"[]\n", b"{}\n")
_ANONYMOUS_SECRETS: Final = ("", "anonymous")


async def mark_if_hidden(context: RequestContext, reply: Reply) -> Reply:
    """Return an empty `reply`, with `HIDDEN_HEADER` if it is for a watch whose token may not read all that it watches."""
    is_watch = context.request.holds is not None or context.request.headers.get(PURPOSE_HEADER) == WATCH
    if not is_watch or reply.parts or context.api.access.report_only:
        return reply
    if RESULTS_FILTERED in reply.headers or await _is_hidden_by_rules(context):
        return replace(reply, headers=reply.headers + header(HIDDEN_HEADER, "true"))
    return reply


async def _is_hidden_by_rules(context: RequestContext) -> bool:
    rules = list_needed_rules(context.path, context.params.get("name"))
    if not rules or (rules[0].resource == KEY and "recurse" not in context.params):
        return False
    if context.token not in _ANONYMOUS_SECRETS and rules[0].resource != EVENT:
        return False
    try:
        identity = await context.identify()
    except DiscoveryError as error:
        # The handler must get its result anyway. The watch's next request repeats this check.
        _log.debug("cannot check the permissions of a watch", extra=fields(error=error))
        return False
    return not all(_has_rule(identity.authorizer, rule) for rule in rules)


def _has_rule(authorizer: Authorizer, rule: ReadRule) -> bool:
    if rule.resource == KEY:
        return authorizer.allows_tree(Access.READ, rule.name)
    if rule.is_prefix:
        return authorizer.allows_all(rule.resource, Access.READ)
    return authorizer.allows(rule.resource, Access.READ, rule.name)
