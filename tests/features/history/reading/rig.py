"""Test rig for the history reader."""

import sqlite3
from typing import Any, Final

import msgspec

from discovery.acl.authorizer_cache import AuthorizerCache
from discovery.acl.identity import EVERYONE, Identity
from discovery.config.options import Acl, History, Options
from discovery.features.history import tables
from discovery.features.history.reading import reader
from discovery.features.history.records import CheckRow, Row
from discovery.features.history.schema import HistoryReply, HistoryRequest
from discovery.features.history.store import HistoryStore

ALL_NODES: Final = 'node_prefix "" { policy = "read" }'
WEB: Final = 'service "web" { policy = "read" }'


def identify(*rules: str) -> Identity:
    return Identity(AuthorizerCache(allow_by_default=False).get(rules), "accessor")


def check(index: int, node: str = "n1", service: str = "web", output: str = "") -> CheckRow:
    """Return a transition whose time equals its index."""
    instance = service and f"{service}-1"
    return CheckRow(
        time=index, state_index=index, action="modified", node=node, service=service, service_id=instance,
        check_id=f"check-{service}", status="passing", output=output,
    )  # fmt: skip


class Rig:
    def __init__(self, *, needs_list: bool = False) -> None:
        self.store = HistoryStore(None)
        options = Options(node_name="s.1", history=History(kv_prefixes=("config/",)), acl=Acl(enable_key_list_policy=needs_list))
        self.reader = reader.HistoryReader(self.store, options)

    async def add(self, table: str, *rows: Row) -> None:
        await self.store.run(lambda connection: tables.insert(connection, table, rows))

    async def execute(self, statement: str) -> None:
        def execute(connection: sqlite3.Connection) -> None:
            connection.execute(statement)

        await self.store.run(execute)

    async def read(self, table: str, identity: Identity = EVERYONE, **fields: Any) -> HistoryReply:
        return await self.reader.read(HistoryRequest(table=table, **fields), identity)

    async def list_pages(self, table: str, identity: Identity = EVERYONE, field: str = "Index", **fields: Any) -> list[list[Any]]:
        """Return one field of the rows of each page."""
        pages, reply = [], HistoryReply(more=True, cursor=fields.pop("cursor", ""))
        while reply.more:
            reply = await self.read(table, identity, cursor=reply.cursor, **fields)
            pages.append([row[field] for row in msgspec.json.decode(reply.rows)])
        return pages
