"""Warnings about sessions and prepared queries above a limit, which release 0.3.0 or Consul has stored."""

import asyncio
import logging

from discovery.model.duration import MAX_DURATION_LENGTH
from discovery.model.session_ttl import read_session_ttl
from discovery.state.store import StateStore
from discovery.state.templates import describe_template_excess, is_template
from discovery.tasks import Pauses
from discovery.telemetry import fields


async def report_long_texts(store: StateStore, log: logging.Logger) -> None:
    """Name each such object once, and then wait until cancelled. This leader stores no further ones."""
    pauses = Pauses()
    for session in store.sessions.list_with_ttl():
        await pauses.pause_if_due()
        if len(session.ttl) > MAX_DURATION_LENGTH:
            log.warning(
                "session has a TTL with too many characters; destroy it with PUT /v1/session/destroy/ID",
                extra=fields(session=session.id, limit=MAX_DURATION_LENGTH, assumed_ttl=read_session_ttl(session.ttl)),
            )
    for query in store.queries.list_all().value:
        await pauses.pause_if_due()
        if len(query.dns.ttl) > MAX_DURATION_LENGTH:
            log.warning(
                "prepared query has a DNS.TTL with too many characters, which is ignored; replace or delete it at /v1/query/ID",
                extra=fields(query=query.id, name=query.name[:200], limit=MAX_DURATION_LENGTH),
            )
        if is_template(query) and (excess := describe_template_excess(query)):
            log.warning(
                "prepared query has a template that is too large to execute; replace or delete it at /v1/query/ID",
                extra=fields(query=query.id, name=query.name[:200], error=excess),
            )
    await asyncio.Event().wait()
