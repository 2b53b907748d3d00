"""Warnings about stored objects with texts above our size limits. They are older than the limits, or come from Consul."""

import asyncio
import logging
from typing import Any

from msgspec.structs import replace

from discovery.replication.store_reader import StoreReader
from discovery.state.containers.tables import Steps, Table
from discovery.state.query_templates import describe_template_excess, is_template
from discovery.state.store import StateStore
from discovery.syntax.duration import MAX_DURATION_LENGTH
from discovery.telemetry import fields
from discovery.validation.session_ttl import read_session_ttl
from discovery.validation.sizes import MAX_TEXT, describe_excess, is_small


async def report_long_texts(reader: StoreReader, log: logging.Logger) -> None:
    """Log a warning for each stored object with a text above the size limits, then wait until cancelled.

    One search is enough, because this leader does not accept new objects of that kind.
    """
    for report in (_report_sessions_and_queries, _report_logins, _report_catalog):
        await reader.read_in_steps(report, log)
    await asyncio.Event().wait()


def _report_sessions_and_queries(store: StateStore, log: logging.Logger) -> Steps[None]:
    for session in store.sessions.list_with_ttl():
        yield
        if len(session.ttl) > MAX_DURATION_LENGTH:
            log.warning(
                "session has a TTL with too many characters; destroy it with PUT /v1/session/destroy/ID",
                extra=fields(session=session.id, limit=MAX_DURATION_LENGTH, assumed_ttl=read_session_ttl(session.ttl)),
            )
    for query in store.queries.list_all().value:
        yield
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


def _report_logins(store: StateStore, log: logging.Logger) -> Steps[None]:
    for method in store.acl.auth_methods.rows.values():
        for name, value in (method.config or {}).items():
            if name.lower().endswith("leeway") and isinstance(value, str) and len(value) > MAX_DURATION_LENGTH:
                log.warning(
                    "auth method has a duration with too many characters, so its logins fail; update or delete the method",
                    extra=fields(auth_method=method.name, field=name[:200], limit=MAX_DURATION_LENGTH),
                )
    for token in list(store.acl.tokens.rows.values()):
        yield
        if token.auth_method and len(token.description) > MAX_TEXT:
            log.warning(
                "token of a login has too much Meta in its description; delete it with DELETE /v1/acl/token/ACCESSOR",
                extra=fields(accessor=token.accessor, characters=len(token.description)),
            )


def _report_catalog(store: StateStore, log: logging.Logger) -> Steps[None]:
    catalog = store.catalog
    tables: dict[str, Table[Any, Any]] = {"node": catalog.nodes, "service": catalog.services, "check": catalog.checks}
    for kind, table in tables.items():
        for key in list(table.rows):
            yield
            row = table.rows.get(key)
            if row is None or is_small(row):
                continue
            # A check repeats these fields, and their service has a warning of its own.
            if excess := describe_excess(replace(row, service_name="", service_tags=[]) if kind == "check" else row):
                node, name = (key, key) if kind == "node" else key
                log.warning(
                    "stored registration is above a limit; deregister it, or register a smaller one",
                    extra=fields(kind=kind, node=node[:200], id=name[:200], problem=excess),
                )
