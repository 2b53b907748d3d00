"""Client for `/v1/history/`, and the flags that the history commands share."""

import sys
from collections.abc import Iterator
from contextlib import suppress
from operator import itemgetter
from typing import Any, Final

from discovery.api_client.client import Client, Params, RequestError, StatusError
from discovery.api_client.replies import decode_reply
from discovery.base.error_kinds import ErrorKind
from discovery.cli.client import create_client
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.cli.output import FORMAT, escape_unprintable
from discovery.model.records import Node

type Row = dict[str, Any]
"""Row in a response. Times have a fixed width, so they can be compared as strings."""

_PAGE_ROWS: Final = 1000
_TIME_HELP: Final = "a time such as 2030-01-31T08:00:00Z, or an age such as 90m or 7d."

SOURCE_FLAGS: Final = (
    *SERVER_FLAGS,
    FORMAT,
    Flag("agent", help="Server to read history from. Default: this agent, or any server that records history.", metavar="node"),
)
LIST_FLAGS: Final = (
    *SOURCE_FLAGS,
    Flag("since", help=f"Start of the period: {_TIME_HELP}", metavar="time", refuses_empty=True),
    Flag("until", help=f"End of the period: {_TIME_HELP}", metavar="time", refuses_empty=True),
    Flag("limit", FlagType.UINT, "Maximum number of changes to show. 0 means no limit.", default=100),
)


class _Blocked(CommandError):
    """Error raised when the agent's `block_endpoints` setting blocks a table's endpoint."""


class Reader:
    """Client that reads every table from the same agent's history: the `-agent` flag, or else whichever served the first page."""

    def __init__(self, args: Arguments) -> None:
        self.client: Client = create_client(args)
        self.agent = args.text("agent")
        self.start = ""
        """Time at which the history begins. Empty until the first response arrives."""
        self.is_key_recorded = True
        """Whether the most recently requested key is under `kv_prefixes`."""
        self.recorded_index = 0
        """Index up to which every change to that key is either recorded or covered by a gap."""
        self._tables: set[str] = set()
        self._period = {name: args.text(name) for name in ("since", "until") if name in args.values}

    def read(self, table: str, filters: Params, page_rows: int = _PAGE_ROWS) -> Iterator[Row]:
        """Yield the rows in the period, newest first. Raises `CommandError`."""
        self._tables.add(table)
        page: Row = {"More": True, "Cursor": ""}
        params = {**self._period, **filters, "limit": min(page_rows, _PAGE_ROWS)}
        while page["More"]:
            cursor = page["Cursor"]
            page = self._request(table, {**params, "agent": self.agent, "cursor": cursor})
            self.agent = page["Node"]
            self.start = max(self.start, page["Start"])
            self.is_key_recorded = page.get("Recorded", self.is_key_recorded)
            if not cursor:
                self.recorded_index = page.get("RecordedIndex", self.recorded_index)
            yield from page["Rows"]

    def read_unless_blocked(self, table: str, filters: Params, page_rows: int) -> Iterator[Row]:
        """Yield rows like `read`. If the agent's `block_endpoints` blocks the table, print a note and yield nothing."""
        try:
            yield from self.read(table, filters, page_rows)
        except _Blocked:
            print(f"Changes to {table} are omitted: the agent blocks /v1/history/{table}.", file=sys.stderr)

    def ignore_gaps(self, table: str) -> None:
        self._tables.discard(table)

    def list_gaps(self, period: Params) -> list[Row]:
        """Return the gaps in the tables read so far, sorted by end time, newest first. Raises `CommandError`."""
        gaps = (gap for gap in self.read("gaps", period) if not self._tables.isdisjoint(gap["Tables"]))
        return sorted(gaps, key=itemgetter("EndTime"), reverse=True)

    def find_recorder(self, key: str) -> str:
        """Return the name of another server that records `key`, or an empty string if none is found. Errors are ignored."""
        with suppress(RequestError):
            servers = decode_reply(self.client.get("/v1/catalog/service/consul", {"stale": True}), list[Node])
            for name in sorted({each.node for each in servers} - {self.agent}):
                with suppress(CommandError):
                    if self._request("kv", {"key": key, "limit": 1, "agent": name}).get("Recorded"):
                        return str(name)
        return ""

    def _request(self, table: str, params: Params) -> Row:
        try:
            page: Row = self.client.get(f"/v1/history/{table}", params).json()
        except RequestError as error:
            reason = error.text if isinstance(error, StatusError) and error.status in (400, 501) else str(error)
            if isinstance(error, StatusError) and error.status == 404:
                reason = "the agent runs Consul or a release that does not support the history. Upgrade it, or use another agent."
            is_blocked = isinstance(error, StatusError) and error.kind is ErrorKind.ENDPOINT_BLOCKED
            raise (_Blocked if is_blocked else CommandError)(f"Error reading the history: {escape_unprintable(reason)}") from None
        return page
