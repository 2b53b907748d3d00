"""The `history all -accessor` report: what a token changed, which of those items still exist, and what may be missing.

An operator runs it after a token has leaked. The cluster does not store who created an item, so only the history can tell. The
*selected tokens* are the tokens passed with `-accessor`, plus all tokens that they created, directly or indirectly.

The command reads every row in the period and filters on the client side, for two reasons. First, this lets it list the items that
have no recorded creator. Second, if the operator passes a secret instead of an accessor by mistake, the secret never appears in a
URL or a log.
"""

import json
import shlex
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from discovery.acl.identity import ANONYMOUS_ACCESSOR
from discovery.api_client.client import RequestError
from discovery.api_client.replies import decode_reply
from discovery.base.identifiers import fold, join_host_port
from discovery.cli.client import error_context
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments
from discovery.cli.output import escape_unprintable, format_table
from discovery.cli.revocations import has_management_policy, list_consul_servers
from discovery.features.history.records import CREATED, DELETED, FOUND
from discovery.model.acl import AclToken
from discovery.model.authors import QUERY_KIND, SESSION_KIND, UNNAMED_QUERY_KIND, name_query, shorten_id
from discovery.model.records import SERF_CHECK_ID, is_maintenance

from .reader import Reader, Row
from .timeline import describe_gap, format_time, merge, with_type

_RANKS: Final = {"token": -2, "check": -1, SESSION_KIND: 1, "node": 2}
"""Sort order of each kind in the list of items to remove. Kinds that are not listed have rank 0.

Tokens come first, because they could be used to undo the other removals. Checks come before their instances and nodes come last,
so that no command refers to an item that an earlier command has already removed.
"""
_RENAMABLE: Final = {"policy": "policies", "role": "roles"}
"""Kinds that can be renamed, mapped to their plurals. The history records a rename as a modification under the new name."""
_MAX_EXAMPLES: Final = 5
_LIMITS: Final = (
    "Keys are listed only under the history.kv_prefixes of {agent}.",
    "Never recorded: reads (with acl:write, these can include every token's secret); logins, events and operator requests; "
    "check changes other than status; the token used to deregister or to update a check through an agent.",
    "An agent can have instances and checks that are not in the catalog. After you delete the token, "
    "the agent logs them as blocked.",
)


class _Item(NamedTuple):
    """Identity of the item that a row describes. `scope` is the node of an instance or check, or the source of an intention."""

    kind: str
    name: str
    scope: str = ""

    def __str__(self) -> str:
        if self.kind == "intention":
            return f"intention {self.scope} => {self.name}"
        return f"{self.kind} {self.name} on {self.scope}" if self.scope else f"{self.kind} {self.name}"


class _State(NamedTuple):
    """Current state of an item. `removal` is the command or HTTP request that removes it."""

    details: str
    removal: str


@dataclass(slots=True)
class _Trace:
    """Summary of an item's rows, built by walking from the newest row back to the item's creation.

    `own` is the oldest of these rows that was written by a selected token. `is_complete` means that older rows can be ignored.
    """

    is_deleted: bool
    is_complete: bool = False
    has_creator: bool = False
    is_synced: bool = False
    """Whether this is a check that was created together with its instance.

    If so, the recorded token may not be the real creator, because an agent registers all of an instance's checks with the
    instance's token.
    """
    own: Row | None = None


class TokenReport:
    """Report of the selected tokens' changes and remaining items. The constructor fetches the data, and raises `CommandError`."""

    def __init__(self, args: Arguments, reader: Reader) -> None:
        self._args = args
        self._reader = reader
        self._client = reader.client
        self._traces: dict[_Item, _Trace] = {}
        self._existing: dict[_Item, _State] = {}
        self._listed_kinds: set[str] = set()
        """Kinds for which `_existing` is complete. For other kinds, an item's newest row determines whether it exists."""
        self._expected: list[_Item] = []
        """Existing items that usually have a recorded creator."""
        self._unknown: list[str] = []
        self._renamed: dict[tuple[str, int], _Item] = {}
        """Current identity of each policy and role, keyed by kind and create index."""
        with error_context("Error listing tokens (this command requires ACLs and acl:read)"):
            tokens = decode_reply(self._client.get("/v1/acl/tokens"), list[AclToken])
        given = set(map(fold, args.texts("accessor")))
        if invalid := [token.accessor_id for token in tokens if fold(token.secret_id) in given - {""}]:
            raise CommandError(f"This is a token's secret, not its accessor ID. Use -accessor={invalid[0]}.")
        try:
            objects = [row for row in reader.read("objects", {}) if row["Kind"] != SESSION_KIND]
        except CommandError as error:
            raise CommandError(
                f"{error}\nAuditing a token requires the history, and covers only the time since it was enabled."
            ) from None
        self._add_renamable()
        self._created_instances: set[tuple[str, str, int]] = set()
        self._accessors = _add_descendants(given, objects)
        self.changes = self._read_changes(objects)
        """Rows written by the selected tokens, newest first."""
        self._read_existing(tokens)
        known = {item.name for item in (*self._existing, *self._traces) if item.kind == "token"}
        if missing := given - known - set(map(_get_accessor, self.changes)):
            # Don't echo the value, because it may be a secret.
            problem = (
                f"{len(missing)} of the {len(given)} values of -accessor matched neither a current token nor one in the history "
                f'of {reader.agent}. "history objects -kind=token" lists the accessors of deleted tokens.'
            )
            if missing == given:
                raise CommandError(problem.replace("1 of the 1 values", "The value"))
            self._unknown.append(problem)
        self._remaining = list(self._list_remaining())
        self._unknown = [*self._describe_period(), *self._unknown, *self._describe_cluster()]
        self._unknown += [each.format(agent=reader.agent) for each in _LIMITS]

    def to_fields(self) -> Row:
        return {"Accessors": sorted(self._accessors), "Remaining": self._remaining, "Unknown": self._unknown}

    def print(self) -> None:
        print("\nStill exists:" if self._remaining else "\nNothing that the history attributes to the token still exists.")
        for each in self._remaining:
            summary = f"{each['Item']}: {each['Action']} at {format_time(each['Time'])}; {each['Details']}".removesuffix("; ")
            print(format_table([("", summary), ("", f"  {each['Removal'] or 'Review its content and correct it if needed.'}")]))
        print("\nWhat this list may be missing:")
        for line in self._unknown:
            print(f"  - {escape_unprintable(line)}")

    # --- History ---

    def _read_changes(self, objects: list[Row]) -> list[Row]:
        read = self._reader.read
        tables = [
            with_type("catalog", read("catalog", {})),
            with_type("check", read("checks", {})),
            with_type("key", read("kv", {"keys": True})),
            with_type("object", objects),
            with_type("object", read("objects", {"kind": SESSION_KIND})),
        ]
        # Process the catalog first, because tracing a check requires its instance's rows.
        catalog, checks, *others = (list(self._follow(rows)) for rows in tables)
        return list(merge(checks, catalog, *others))

    def _follow(self, rows: Iterable[Row]) -> Iterator[Row]:
        """Update the traces from `rows`, which must be newest first, and yield the rows written by the selected tokens."""
        for row in rows:
            action = row["Action"]
            is_own = _get_accessor(row) in self._accessors
            item = (action == CREATED and self._renamed.get((row.get("Kind", ""), row["Index"]))) or _identify(row)
            trace = self._traces.setdefault(item, _Trace(is_deleted=action == DELETED))
            if (item.kind, action) == ("instance", CREATED):
                self._created_instances.add(_locate(row))
            is_synced = (item.kind, action) == ("check", CREATED) and _locate(row) in self._created_instances
            # A deletion does not end a trace, because a restore can bring the item back.
            is_ignored = trace.is_synced and (is_synced or action != CREATED)
            if not (trace.is_complete or is_ignored) and action not in (DELETED, FOUND):
                trace.own = row if is_own else trace.own
                trace.has_creator = action == CREATED and bool(_get_accessor(row))
                trace.is_complete = trace.has_creator and not is_synced
                trace.is_synced = trace.is_synced or is_synced
            if is_own:
                yield row

    def _list_remaining(self) -> Iterator[Row]:
        traced = [(item, trace, trace.own) for item, trace in self._traces.items() if trace.own]
        for item, trace, row in sorted(traced, key=lambda each: (_RANKS.get(each[0].kind, 0), each[0])):
            is_missing = item not in self._existing and item.kind in self._listed_kinds
            is_renamed = is_missing and item.kind in _RENAMABLE and row["Action"] != CREATED
            if item not in self._existing and (trace.is_deleted or (is_missing and not is_renamed)):
                continue
            details, removal = self._existing.get(item) or _State("renamed since" * is_renamed, self._describe_removal(item))
            if row["Action"] != CREATED:
                removal = self._command("kv", "history", "--", item.name) if item.kind == "key" else ""
            fields = {"Item": str(item), "Kind": item.kind, "Details": details, "Removal": removal}
            yield {**fields, "Action": row["Action"], "Time": row["Time"], "AccessorID": _get_accessor(row)}

    def _describe_removal(self, item: _Item) -> str:
        """Return the command that removes an item, or an empty string if its kind and name are not enough to build one."""
        match item.kind:
            case "key":
                return self._command("kv", "delete", "--", item.name)
            case "intention":
                return self._command("intention", "delete", "--", item.scope, item.name)
            case "policy" | "role" | "auth-method":
                return self._command("acl", item.kind, "delete", f"-name={item.name}")
            case "token" | "binding-rule":
                return self._command("acl", item.kind, "delete", f"-id={item.name}")
            case kind if kind in ("node", "instance", "check", SESSION_KIND, QUERY_KIND, UNNAMED_QUERY_KIND):
                return ""
        return self._command("config", "delete", f"-kind={item.kind}", f"-name={item.name}")

    # --- Current state ---

    def _read_existing(self, tokens: list[AclToken]) -> None:
        for token in tokens:
            item = _Item("token", fold(token.accessor_id))
            self._add(item, token.description, self._describe_removal(item), is_expected=item.name != ANONYMOUS_ACCESSOR)
            if item.name in map(fold, self._args.texts("accessor")):
                self._unknown.append(f"The token {item.name} still works. Delete it and run this command again.")
        try:
            sees_all = has_management_policy(decode_reply(self._client.get("/v1/acl/token/self"), AclToken))
        except RequestError as error:
            self._unknown.append(f"Cannot read the permissions of your token: {error}")
            sees_all = False
        if not sees_all:
            self._unknown.append("Your token does not have the global-management policy. Items that it cannot read are omitted.")
        for path, subject, kinds, add in (
            ("/v1/internal/ui/nodes", "the catalog", ("node", "instance", "check"), self._add_nodes),
            ("/v1/session/list", "the sessions", (SESSION_KIND,), self._add_sessions),
            ("/v1/query", "the prepared queries", (QUERY_KIND, UNNAMED_QUERY_KIND), self._add_queries),
        ):
            if (found := self._read(path, subject)) is not None:
                add(found)
                self._listed_kinds.update(kinds if sees_all else ())
        self._listed_kinds.add("token")

    def _add_renamable(self) -> None:
        for kind, plural in _RENAMABLE.items():
            if (found := self._read(f"/v1/acl/{plural}", f"the {plural}")) is not None:
                self._listed_kinds.add(kind)
                for each in found:
                    item = self._renamed[kind, each["CreateIndex"]] = _Item(kind, each["Name"])
                    self._add(item, "", self._describe_removal(item), is_expected=False)

    def _add_nodes(self, nodes: list[Row]) -> None:
        for node in nodes:
            name = node["Node"]
            checks = node["Checks"] or ()
            has_agent = any(check["CheckID"] == SERF_CHECK_ID for check in checks)
            removal = self._request("PUT", "catalog/deregister", {"Node": name})
            self._add(_Item("node", fold(name)), node["Address"], removal, is_expected=not has_agent)
            for service in node["Services"] or ():
                address = join_host_port(service.get("Address") or node["Address"], service.get("Port", 0))
                removal = self._command("services", "deregister", f"-node={name}", f"-id={service['ID']}")
                item = _Item("instance", fold(service["ID"]), fold(name))
                self._add(item, f"{service['Service']} at {address}", removal, is_expected=service["ID"] != "consul")
            for check in checks:
                check_id = check["CheckID"]
                service_id = check["ServiceID"]
                removal = self._request("PUT", "catalog/deregister", {"Node": name, "CheckID": check_id})
                if has_agent and is_maintenance(check_id):
                    removal = self._command(
                        "maint", "-disable", f"-node={name}", *([f"-service={service_id}"] * bool(service_id))
                    )
                elif has_agent:
                    # Deregister the check on its agent. If it were removed only from the catalog, the agent would register it
                    # again.
                    removal = f"On that node: PUT /v1/agent/check/deregister/{quote(check_id, safe='')}"
                item = _Item("check", fold(check_id), fold(name))
                self._add(item, check["Status"], removal, is_expected=not service_id and check_id != SERF_CHECK_ID)

    def _add_sessions(self, sessions: list[Row]) -> None:
        items = {_Item(SESSION_KIND, shorten_id(session["ID"])): session for session in sessions}
        locks = defaultdict(list)
        # No endpoint lists a session's locks. Reading the whole KV store is expensive, so do it only if a selected token changed
        # one of the sessions.
        if any(item in self._traces and self._traces[item].own for item in items):
            for entry in self._read("/v1/kv/", "the keys to find session locks", recurse=True) or ():
                locks[entry.get("Session")].append(entry["Key"])
        for item, session in items.items():
            details = f"on {session['Node']}" + (f", locks {', '.join(keys)}" if (keys := locks.get(session["ID"])) else "")
            self._add(item, details, self._request("PUT", f"session/destroy/{session['ID']}"))

    def _add_queries(self, queries: list[Row]) -> None:
        for query in queries:
            item = _Item(*name_query(query["ID"], query["Name"], is_template=bool(query["Template"]["Type"])))
            self._add(item, f"returns {query['Service']['Service']}", self._request("DELETE", f"query/{query['ID']}"))

    def _add(self, item: _Item, details: str, removal: str, *, is_expected: bool = True) -> None:
        self._existing[item] = _State(details, removal)
        if is_expected:
            self._expected.append(item)

    def _read(self, path: str, subject: str, **params: bool) -> Any:
        """Return the decoded response. If the request fails, add a caveat to the report and return None."""
        try:
            response = self._client.get(path, params, accept=(200, 404) if params else (200,))
            return (response.status == 200 and response.json()) or []
        except RequestError as error:
            self._unknown.append(f"Cannot read {subject}: {error}")
            return None

    def _command(self, *words: str) -> str:
        """Return a shell command. Arguments are quoted, because an attacker may have chosen the names."""
        flags_start = next(position for position, word in enumerate(words) if word.startswith("-"))
        scope = [f"-datacenter={name}"] if (name := self._args.text("datacenter")) else []
        return shlex.join(["discovery", *words[:flags_start], *scope, *words[flags_start:]])

    def _request(self, method: str, path: str, body: Row | None = None) -> str:
        scope = f"?dc={name}" if (name := self._args.text("datacenter")) else ""
        return shlex.join([method, f"/v1/{path}{scope}", *([json.dumps(body)] if body else [])])

    # --- Caveats ---

    def _describe_period(self) -> Iterator[str]:
        reader = self._reader
        since = self._args.text("since")
        yield f"The history of {reader.agent} is complete only since {format_time(reader.start)}."
        gaps = reader.list_gaps({})
        if gaps:
            yield f"Number of gaps: {len(gaps)}. Another server may have fewer (-agent). The last {describe_gap(gaps[0])}."
        if since:
            yield f"Changes before -since={since} were not read."
        elif items := [item for item in self._expected if not (item in self._traces and self._traces[item].has_creator)]:
            examples = ", ".join(map(str, items[:_MAX_EXAMPLES])) + (", ..." if len(items) > _MAX_EXAMPLES else "")
            yield f"No creator is recorded for {len(items)} existing items: {examples}"

    def _describe_cluster(self) -> Iterator[str]:
        try:
            consul_servers = list_consul_servers(self._client)
            datacenters = self._client.get("/v1/catalog/datacenters").json()
        except RequestError as error:
            yield f"Cannot list the servers and datacenters: {error}"
            return
        if consul_servers:
            yield (
                f"These servers run Consul: {', '.join(consul_servers)}. While one of them is the leader or the recorder, "
                "no token is recorded for registrations, sessions and prepared queries."
            )
        if len(datacenters) > 1:
            flags = " ".join(f"-accessor={each}" for each in sorted(self._accessors) if _Item("token", each) in self._traces)
            yield (
                f"Each datacenter has its own history. Repeat the command with -datacenter for each of {', '.join(datacenters)}, "
                f"and add the tokens that were found: {flags}".removesuffix(": ")
            )


def _get_accessor(row: Row) -> str:
    return fold(row.get("Author", {}).get("AccessorID", ""))


def _locate(row: Row) -> tuple[str, str, int]:
    """Return the node, instance ID and state index of a catalog or check row."""
    return fold(row["Node"]), fold(row["ServiceID"]), row["Index"]


def _add_descendants(accessors: set[str], objects: list[Row]) -> set[str]:
    """Return `accessors` plus all tokens that they created, directly or indirectly. `objects` must be newest first."""
    found = set(accessors)
    for row in reversed(objects):
        if (row["Kind"], row["Action"]) == ("token", CREATED) and _get_accessor(row) in found:
            found.add(fold(row["Name"]))
    return found


def _identify(row: Row) -> _Item:
    match row["Type"], row.get("Kind"):
        case "key", _:
            return _Item("key", row["Key"])
        case "check", _:
            return _Item("check", fold(row["CheckID"]), fold(row["Node"]))
        case "catalog", "node":
            return _Item("node", fold(row["Node"]))
        case "catalog", _:
            return _Item("instance", fold(row["ServiceID"]), fold(row["Node"]))
        case _, "query" | "unnamed-query":
            return _Item(row["Kind"], row["Name"])
    return _Item(row["Kind"], fold(row["Name"]) if row["Kind"] == "token" else row["Name"], row["Source"])
