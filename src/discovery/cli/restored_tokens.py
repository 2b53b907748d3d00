"""Tokens that `snapshot restore` does not take from the snapshot.

A token that was deleted after a leak is still in older backups. The rule: a restore into the cluster that has deleted a token
leaves it deleted, and locks out neither the operator nor the agents, whose tokens may be newer than the backup.

A primary datacenter that has lost its data is a new cluster, but its secondary datacenters still have copies of its global
tokens, which the restore will replace. So the most current of these copies stand in for the lost cluster.

The command changes the tokens in a copy of the archive. Deleting them after the restore would not work: they would be valid
meanwhile, and forever if the command were interrupted.
"""

import math
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from typing import Any, BinaryIO, Final, NamedTuple

from msgspec.structs import replace

from discovery.acl.identities import BUILTIN_POLICIES, GLOBAL_MANAGEMENT
from discovery.acl.identity import ANONYMOUS_ACCESSOR
from discovery.acl.permissions import NODE, Access
from discovery.acl.rules import InvalidRules, parse
from discovery.api_client.client import Client, RequestError, StatusError
from discovery.api_client.replies import decode_reply
from discovery.base.error_kinds import OUTAGE_KINDS
from discovery.base.errors import RequestFailed
from discovery.base.identifiers import fold
from discovery.model.acl import AclPolicy, AclRole, AclToken, TokenRow, build_token_row
from discovery.model.feature import Schema
from discovery.state.snapshot import NewerSnapshot, read_rows, split_snapshots
from discovery.state.snapshot_edit import replace_section
from discovery.tasks import runtime
from discovery.wire.archive import pack, read_state, verify

from .errors import CommandError
from .output import escape_unprintable

_MAX_LISTED: Final = 20
_DATACENTER_SECONDS: Final = 15.0
_AGENT_TEMPLATES: Final = ("builtin/node", "builtin/dns")


class TokenChanges(NamedTuple):
    """Tokens of a snapshot, those of them that the cluster has deleted, and the newer ones that stay or go."""

    saved: list[TokenRow]
    deleted: list[TokenRow]
    added: list[TokenRow]
    lost: list[TokenRow]

    def describe(self) -> str:
        text = f"Kept these newer tokens:\n{_list_tokens(self.added)}" if self.added else ""
        if self.lost:
            text += f"These newer tokens no longer work:\n{_list_tokens(self.lost)}"
        if self.deleted:
            text += "Left out these tokens, which this cluster no longer has (-revive-tokens restores them):\n"
        return text + _list_tokens(self.deleted)


class _SavedAcls(NamedTuple):
    tokens: list[TokenRow]
    linkable: set[str]
    """IDs of the policies and roles, and names of the auth methods."""
    state_index: int = 0


class _Running(NamedTuple):
    """Current tokens of the cluster from which a snapshot is, up to its `state_index`, and a client that can read them."""

    client: Client
    tokens: list[TokenRow]
    state_index: float
    are_copies: bool = False


def compare_tokens(client: Client, schema: Schema, file: BinaryIO, conversion: Any) -> TokenChanges | None:
    """Return the changes that a restore needs, or None if the snapshot has no tokens of this cluster.

    `conversion` is set for the snapshot of another product. Raises `RequestError`, and `CommandError` if the rule of this
    module cannot be kept.
    """
    try:
        saved = _read_saved(schema, file, conversion)
    except NewerSnapshot as error:
        raise _offer_choice(f"The tokens cannot be compared: {error.reason}.\n") from None
    except RequestFailed:
        # The servers reject a corrupt file, and report why.
        return None
    origin = next((row for row in saved.tokens if row.accessor == ANONYMOUS_ACCESSOR), None)
    if origin is None:
        return None
    running = _read_cluster(client, origin) or _read_copies(client, origin, saved.tokens)
    if running is None:
        return None
    current = running.tokens

    # Old releases of Consul list no secrets.
    in_use = {row.secret or row.accessor for row in current}
    now = runtime.time_ns()
    deleted = [
        row
        for row in saved.tokens
        if in_use.isdisjoint((row.secret, row.accessor))
        and not 0 < row.expires <= now
        # After the restore of an older backup, the cluster may never have had a token.
        and row.create_index <= running.state_index
        and not (running.are_copies and row.local)
    ]
    known = {key for row in saved.tokens for key in (row.secret, row.accessor)}
    newer = [row for row in current if (row.secret or row.accessor) not in known]
    if running.are_copies and not saved.state_index < running.state_index < math.inf:
        # The copies may be older than the snapshot, and include tokens that were deleted before it.
        newer = []
    needed = _select_needed(running.client, newer, deleted)
    if conversion and (deleted or needed):
        problem = "This snapshot is from another product, so these tokens cannot stay as they are now"
        raise _offer_choice(f"{problem}:\n{_list_tokens(deleted + needed)}")

    def can_stay(row: TokenRow) -> bool:
        return not conversion and saved.linkable >= {*row.policies, *row.roles, fold(row.auth_method)}

    if broken := [row for row in needed if not can_stay(row)]:
        problem = "These tokens would stop working, because the snapshot does not have their policies, roles or auth method"
        raise _offer_choice(f"{problem}:\n{_list_tokens(broken)}")
    # An agent can use any token, for example as its default. But an intruder's management token must not outlive the restore.
    kept = {row.accessor for row in needed} | {row.accessor for row in newer if can_stay(row) and not _is_management(row)}
    added = [row for row in newer if row.accessor in kept]
    return TokenChanges(saved.tokens, deleted, added, [row for row in newer if row.accessor not in kept])


def _read_cluster(client: Client, origin: TokenRow) -> _Running | None:
    """Return the tokens of the cluster, or None if it does not have the anonymous token `origin`."""
    try:
        response = client.get("/v1/acl/tokens")
    except StatusError as error:
        if error.status == 401:
            return None
        # In an outage, the restore would fail with any tokens.
        if error.status == 403 or error.kind in OUTAGE_KINDS:
            raise
        raise _offer_choice(f"The tokens of the cluster cannot be read: {error}\n") from None
    current = [_to_row(token) for token in decode_reply(response, list[AclToken])]
    # The first leader creates the anonymous token, so it identifies the cluster.
    identity = (origin.accessor, origin.created, origin.create_index)
    is_same = any((row.accessor, row.created, row.create_index) == identity for row in current)
    return _Running(client, current, response.index) if is_same else None


def _read_copies(client: Client, origin: TokenRow, saved: list[TokenRow]) -> _Running | None:
    """Return the most current copies of the global tokens of the cluster that had `origin`, or None if there are none."""
    secondaries = sorted(_list_secondaries(client, origin), key=lambda each: each[0], reverse=True)
    # The caller's token may exist only in the new cluster. The secondary datacenters have had the others all along.
    secrets = [row.secret for row in saved if _is_management(row) and not row.local]
    for index, secondary in secondaries:
        for reader in (secondary, *map(secondary.with_token, secrets)):
            with suppress(StatusError):
                copies = [_to_row(token) for token in decode_reply(reader.get("/v1/acl/tokens"), list[AclToken])]
                if all(row.secret != "<hidden>" for row in copies):
                    # The indexes of another datacenter mean nothing here.
                    rows = [replace(row, create_index=1, modify_index=1) for row in copies if not row.local]
                    # A new leader does not know how current its copies are.
                    return _Running(reader, rows, index or math.inf, are_copies=True)
    if secondaries:
        problem = "Secondary datacenters have newer copies of the tokens, but accept no management token of the snapshot"
        raise _offer_choice(f"{problem}, nor yours. Consider promoting one of them instead.\n")
    return None


def _list_secondaries(client: Client, origin: TokenRow) -> Iterator[tuple[int, Client]]:
    """Yield the replicated index and a client for each datacenter with a copy of `origin`, if the client's is the primary one.

    A datacenter that does not respond is left out, because it must not prevent a disaster recovery.
    """
    client = client._replace(timeout_seconds=_DATACENTER_SECONDS)
    try:
        is_secondary = client.get("/v1/acl/replication").json()["Enabled"]
        names = [] if is_secondary else client.get("/v1/catalog/datacenters").json()
    except StatusError:
        return
    for name in names:
        other = client._replace(scope={**client.scope, "dc": name})
        with suppress(RequestError):
            status = other.get("/v1/acl/replication").json()
            if status["ReplicationType"] == "tokens":
                anonymous = decode_reply(other.with_token(origin.secret).get("/v1/acl/token/self"), AclToken)
                if _to_row(anonymous).created == origin.created:
                    yield status["ReplicatedTokenIndex"], other


def _is_management(row: TokenRow) -> bool:
    return GLOBAL_MANAGEMENT.id in row.policies


def _offer_choice(problem: str) -> CommandError:
    return CommandError(
        f"Error! {problem}Nothing was restored. To restore exactly the tokens of the snapshot, add -revive-tokens. "
        "Deleted tokens are then valid again, and newer ones stop working."
    )


def _read_saved(schema: Schema, file: BinaryIO, conversion: Any) -> _SavedAcls:
    """Verify a snapshot, and return its ACL objects. Raises `RequestFailed`."""
    saved = _SavedAcls([], {"", *(policy.id for policy in BUILTIN_POLICIES)})

    def collect(state: Iterator[bytes]) -> None:
        for section, rows in read_rows(schema, next(split_snapshots(state))):
            if section == "acl_tokens":
                saved.tokens.extend(rows)
            elif section in ("acl_policies", "acl_roles"):
                saved.linkable.update(row.id for row in rows)
            elif section == "acl_auth_methods":
                saved.linkable.update(fold(row.name) for row in rows)

    if conversion:
        collect(conversion.encode())
    meta = conversion.meta if conversion else verify(file, collect)
    return saved._replace(state_index=meta.index)


def _to_row(token: AclToken) -> TokenRow:
    return replace(build_token_row(token), create_index=token.create_index, modify_index=token.modify_index)


def _select_needed(client: Client, newer: list[TokenRow], deleted: list[TokenRow]) -> list[TokenRow]:
    """Return the caller's token, the tokens for nodes and DNS, and the replacements of the deleted tokens."""
    if not newer:
        return []
    own = client.get("/v1/acl/token/self").json()["AccessorID"]
    replaced = set(map(_describe_purpose, deleted))
    roles = {role.id: role for role in decode_reply(client.get("/v1/acl/roles"), list[AclRole])}
    agent_policies: dict[str, bool] = {policy.id: False for policy in BUILTIN_POLICIES}

    def is_agent_policy(key: str) -> bool:
        if key not in agent_policies:
            agent_policies[key] = _can_register_nodes(decode_reply(client.get(f"/v1/acl/policy/{key}"), AclPolicy))
        return agent_policies[key]

    def is_for_agents(row: TokenRow) -> bool:
        linked = [roles[key] for key in row.roles if key in roles]
        holders: list[TokenRow | AclRole] = [row, *linked]
        return (
            any(holder.node_identities for holder in holders)
            or any(each.template_name in _AGENT_TEMPLATES for holder in holders for each in holder.templated_policies or ())
            or any(map(is_agent_policy, (*row.policies, *(link.id for role in linked for link in role.policies or ()))))
        )

    return [row for row in newer if row.accessor == own or _describe_purpose(row) in replaced or is_for_agents(row)]


def _describe_purpose(row: TokenRow) -> str:
    """Return a text that is equal for a token and its clones."""
    return repr((row.description, row.policies, row.roles, row.service_identities, row.node_identities, row.templated_policies))


def _can_register_nodes(policy: AclPolicy) -> bool:
    try:
        return any(rule.resource == NODE and rule.access is Access.WRITE for rule in parse(policy.rules, strict=False).rules)
    except InvalidRules:
        return False


def _list_tokens(rows: list[TokenRow]) -> str:
    lines = [f"  {row.accessor} {escape_unprintable(row.description)}".rstrip() + "\n" for row in rows[:_MAX_LISTED]]
    return "".join(lines) + (f"  and {len(rows) - len(lines)} more\n" if len(rows) > len(lines) else "")


def apply_changes(schema: Schema, file: BinaryIO, changes: TokenChanges) -> Iterator[bytes]:
    """Yield a copy of the archive `file` with the changed tokens. Raises `CommandError`."""
    dropped = {row.accessor for row in changes.deleted}
    tokens = {row.accessor: row for row in changes.saved if row.accessor not in dropped}
    tokens |= {row.accessor: row for row in changes.added}
    rows = [tokens[accessor] for accessor in sorted(tokens)]

    def edit(state: Iterator[bytes]) -> Iterator[bytes]:
        return replace_section(schema, state, "acl_tokens", rows, len(changes.saved))

    sizes: list[int] = []
    file.seek(0)
    try:
        meta = verify(file, lambda state: sizes.append(sum(map(len, edit(state)))))
        file.seek(0)
        yield from pack(replace(meta, size=sizes[0]), edit(read_state(file)))
    except RequestFailed as error:
        raise CommandError(f"Error verifying snapshot: {error}") from None


def write_temporary(chunks: Iterable[bytes]) -> BinaryIO:
    """Return a file without a name that contains `chunks`. Raises `CommandError`."""
    try:
        with ExitStack() as cleanup:
            file = cleanup.enter_context(tempfile.TemporaryFile())
            file.writelines(chunks)
            file.seek(0)
            cleanup.pop_all()
    except OSError as error:
        reason = f"{error.strerror}. Set TMPDIR to a directory with more space"
        raise CommandError(f"Error writing a temporary copy of the snapshot: {reason}. Nothing was restored.") from None
    return file
