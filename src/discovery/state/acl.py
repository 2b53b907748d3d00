"""ACL tables: tokens, policies, roles, auth methods and binding rules.

Tokens and roles link to their policies by id. A link to a deleted policy or role has no effect, and is not shown. So a deletion
need not rewrite a hundred thousand tokens, and a token can be replicated before its policies.

Source of the order of the checks and of their errors: Consul 1.8.7.
"""

import hashlib
import weakref
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import InvalidRequest, NameTaken
from discovery.base.identifiers import fold
from discovery.model.acl import (
    AclLink,
    AclPolicy,
    AclRole,
    AclToken,
    AclTokenStub,
    AuthMethod,
    BindingRule,
    TokenRow,
)
from discovery.model.authors import OBJECT_KINDS
from discovery.model.commands import AclBootstrap, AclDelete, AclRow, AclSet
from discovery.model.query_results import QueryResult, Topic
from discovery.model.snapshot_rows import IndexRow
from discovery.syntax.timestamp import Timestamp

from .containers.chunks import Chunks, sort_in_chunks
from .containers.tables import Changes, Indexed, NamedObject, Steps, Table, Topics, with_indexes
from .features import Section, table_section

TOKENS: Final = ("acl-tokens",)
POLICIES: Final = ("acl-policies",)
ROLES: Final = ("acl-roles",)
AUTH_METHODS: Final = ("acl-auth-methods",)
BINDING_RULES: Final = ("acl-binding-rules",)
_DELETIONS: Final = ("acl-deletions",)
"""Topic of the last deletion of a policy or role."""
_LONG_LIFETIME_NS: Final = 30 * 86400 * 10**9

GLOBAL_MANAGEMENT_ID: Final = "00000000-0000-0000-0000-000000000001"

TOKEN, POLICY, ROLE, AUTH_METHOD, BINDING_RULE = OBJECT_KINDS

BOOTSTRAP: Final = "bootstrap"
_STEP_MASK: Final = 0xFF


def token_topic(accessor: str) -> Topic:
    """Return the topic for watching one token. No state index is stored for this topic, because there may be many tokens."""
    return ("acl-token", accessor)


class AccessControl:
    """All ACL tables.

    `version` is replaced by a new object whenever a policy or role changes. A reader that caches results can remember `version`,
    and compare it later to find out whether its cache is outdated.
    """

    def __init__(self, changes: Changes, topics: Topics) -> None:
        self.tokens: Table[str, TokenRow] = Table(changes)
        self.policies: Table[str, AclPolicy] = Table(changes)
        self.roles: Table[str, AclRole] = Table(changes)
        self.auth_methods: Table[str, AuthMethod] = Table(changes)
        self.binding_rules: Table[str, BindingRule] = Table(changes)
        self.bootstrap: Table[str, IndexRow] = Table(changes)
        self.version = object()
        self.expiring: dict[str, int] = {}
        """Expiry time in nanoseconds since 1970 for each token that expires, by accessor ID."""
        self.long_lived: dict[str, int] = {}
        """The part of `expiring` that an operator must replace: tokens for more than 30 days that are not from a login."""
        self.has_had_local_token = False
        """Whether a caller has created a local token. The leader's own placeholder for the bootstrap has no creation time."""
        self._accessors: dict[str, str] = {}
        """Accessor ID of each token, by its secret."""
        self._policy_ids: dict[str, str] = {}
        self._role_ids: dict[str, str] = {}
        """Ids of policies and of roles, by their names in lower case."""
        self._changes = changes
        self._topics = topics
        self.tokens.list_objects = lambda key, row: [(NamedObject(TOKEN, key, row.accessor), row)]
        self.policies.list_objects = lambda key, row: [(NamedObject(POLICY, key, row.name), row)]
        self.roles.list_objects = lambda key, row: [(NamedObject(ROLE, key, row.name), row)]
        self.auth_methods.list_objects = lambda key, row: [(NamedObject(AUTH_METHOD, key, row.name), row)]
        self.binding_rules.list_objects = lambda key, row: [(NamedObject(BINDING_RULE, key, row.id), row)]
        # A reference cycle would keep the tables of a replaced or verified state in memory.
        self.tokens.observers.append(partial(AccessControl._index_token, weakref.proxy(self)))
        self.policies.observers.append(self._make_name_observer(self._policy_ids))
        self.roles.observers.append(self._make_name_observer(self._role_ids))

    # --- Indexes ------------------------------------------------------------------------------------------------------

    def _index_token(self, accessor: str, old: TokenRow | None, new: TokenRow | None) -> None:
        if old is not None and (new is None or new.secret != old.secret) and self._accessors.get(old.secret) == accessor:
            del self._accessors[old.secret]
        if new is not None:
            self._accessors[new.secret] = accessor
            self.has_had_local_token |= new.local and new.created > 0
        if new is not None and new.expires:
            self.expiring[accessor] = new.expires
        else:
            self.expiring.pop(accessor, None)
        if new is not None and new.expires - new.created > _LONG_LIFETIME_NS and not new.auth_method:
            self.long_lived[accessor] = new.expires
        else:
            self.long_lived.pop(accessor, None)

    def _make_name_observer(self, ids: dict[str, str]) -> Callable[[str, Any, Any], None]:
        owner = weakref.proxy(self)

        def update(row_id: str, old: AclPolicy | AclRole | None, new: AclPolicy | AclRole | None) -> None:
            if old is not None and ids.get(fold(old.name)) == row_id:
                del ids[fold(old.name)]
            if new is not None:
                ids[fold(new.name)] = row_id
            owner.version = object()

        return update

    # --- Writes -------------------------------------------------------------------------------------------------------

    def set(self, command: AclSet) -> Steps[tuple[AclRow, ...]]:
        """Create or replace objects, and return them as they are stored. Raises `InvalidRequest`."""
        stored: list[AclRow] = []
        for policy in command.policies:
            if self._policy_ids.get(fold(policy.name), policy.id) != policy.id:
                raise NameTaken(f'Invalid Policy: A Policy with Name "{policy.name}" already exists')
            stored.append(self._put(self.policies, policy.id, policy, POLICIES))
        for role in command.roles:
            if self._role_ids.get(fold(role.name), role.id) != role.id:
                raise NameTaken(f'Invalid Role: A Role with Name "{role.name}" already exists')
            stored.append(self._put(self.roles, role.id, role, ROLES))
        for method in command.auth_methods:
            stored.append(self._put(self.auth_methods, fold(method.name), method, AUTH_METHODS))
        for rule in command.binding_rules:
            if fold(rule.auth_method) not in self.auth_methods.rows:
                raise InvalidRequest(f'failed inserting acl binding rule: auth method "{rule.auth_method}" does not exist')
            stored.append(self._put(self.binding_rules, rule.id, rule, BINDING_RULES))
        for position, token in enumerate(command.tokens):
            stored.append(self._set_token(token))
            if position & _STEP_MASK == _STEP_MASK:
                yield
        return tuple(stored)

    def _put[Row: Indexed](self, table: Table[str, Row], key: str, row: Row, topic: Topic) -> Row:
        """Store a row with the current state index as its modify index. An existing row keeps its create index."""
        existing = table.rows.get(key)
        index = self._changes.index
        created = index if existing is None else existing.create_index
        stored = with_indexes(row, created, index)
        table.put(key, stored)
        self._topics.touch(topic)
        return stored

    def _set_token(self, token: TokenRow) -> TokenRow:
        if self._accessors.get(token.secret, token.accessor) != token.accessor:
            raise InvalidRequest("Provided SecretID is already in use")
        if token.local and token.auth_method and fold(token.auth_method) not in self.auth_methods.rows:
            raise InvalidRequest(f'No such ACL auth method with Name "{token.auth_method}"')
        self._changes.topics.append(token_topic(token.accessor))
        return self._put(self.tokens, token.accessor, self._share_ids(token), TOKENS)

    def _share_ids(self, token: TokenRow) -> TokenRow:
        """Return `token` with its policy and role ids replaced by the equal string objects of the stored rows, to save memory."""
        if not token.policies and not token.roles:
            return token
        return replace(
            token,
            policies=tuple(_shared_id(link, self.policies) for link in token.policies),
            roles=tuple(_shared_id(link, self.roles) for link in token.roles),
        )

    def delete(self, command: AclDelete) -> Steps[bool]:
        """Delete objects. Return whether any of them existed."""
        index = len(self._changes.journal)
        for accessor in command.tokens:
            self._delete_token(accessor)
            yield
        self._remove(self.policies, command.policies, POLICIES, _DELETIONS)
        self._remove(self.roles, command.roles, ROLES, _DELETIONS)
        self._remove(self.binding_rules, command.binding_rules, BINDING_RULES)
        for name in command.auth_methods:
            yield from self._delete_auth_method(fold(name))
        return len(self._changes.journal) > index

    def _remove(self, table: Table[str, Any], keys: Iterable[str], *topics: Topic) -> None:
        for key in keys:
            if key in table.rows:
                table.remove(key)
                self._topics.touch(*topics)

    def _delete_token(self, accessor: str) -> None:
        self._remove(self.tokens, (accessor,), TOKENS)
        self._changes.topics.append(token_topic(accessor))

    def _delete_auth_method(self, key: str) -> Steps[None]:
        """Delete an auth method, its binding rules, and the tokens that logins with it have created."""
        method = self.auth_methods.rows.get(key)
        if method is None:
            return
        for rule in list(self.binding_rules.rows.values()):
            if fold(rule.auth_method) == key:
                self._remove(self.binding_rules, (rule.id,), BINDING_RULES)
            yield
        # A list of the rows would keep the deleted ones in memory.
        for position, accessor in enumerate(list(self.tokens.rows)):
            if (name := self.tokens.rows[accessor].auth_method) and fold(name) == key:
                self._delete_token(accessor)
            if position & _STEP_MASK == _STEP_MASK:
                yield
        self._remove(self.auth_methods, (key,), AUTH_METHODS)

    def create_first_token(self, command: AclBootstrap) -> tuple[TokenRow]:
        """Store the first management token. Raises `InvalidRequest`.

        After an earlier bootstrap, the command succeeds only if its `reset_index` is the state index of that bootstrap.
        """
        self.check_bootstrap(command.reset_index)
        self.bootstrap.put(BOOTSTRAP, IndexRow(BOOTSTRAP, self._changes.index))
        return (self._set_token(command.token),)

    def check_bootstrap(self, reset_index: int) -> None:
        """Raise `InvalidRequest` unless `reset_index` is `bootstrap_index`."""
        index = self.bootstrap_index
        if reset_index != index and reset_index:
            raise InvalidRequest(f"Invalid bootstrap reset index (specified {reset_index}, reset index: {index})")
        if reset_index != index:
            raise InvalidRequest(
                f"ACL bootstrap no longer allowed (reset index: {index})", status=403, kind=ErrorKind.ALREADY_BOOTSTRAPPED
            )

    @property
    def bootstrap_index(self) -> int:
        """State index of the last ACL bootstrap, or 0 if there was none. Another bootstrap must pass it as its reset index."""
        row = self.bootstrap.rows.get(BOOTSTRAP)
        return row.index if row is not None else 0

    def has_changed_since_bootstrap(self) -> bool:
        return 0 < self.bootstrap_index < self._topics.latest_index(TOKENS, POLICIES, ROLES, AUTH_METHODS)

    # --- Reads --------------------------------------------------------------------------------------------------------

    def find_token(self, secret: str) -> TokenRow | None:
        """Return the token with this secret, even if the token has expired."""
        accessor = self._accessors.get(secret)
        return None if accessor is None else self.tokens.rows.get(accessor)

    def find_policy(self, name: str) -> AclPolicy | None:
        policy_id = self._policy_ids.get(fold(name))
        return None if policy_id is None else self.policies.rows[policy_id]

    def find_role(self, name: str) -> AclRole | None:
        role_id = self._role_ids.get(fold(name))
        return None if role_id is None else self.show_role(self.roles.rows[role_id])

    def read(self, value: Any, *topics: Topic) -> QueryResult[Any]:
        """Return `value` with the state index of the last change to `topics`."""
        return self._topics.read(value, *topics)

    def linked[Linked: (AclPolicy, AclRole)](self, ids: Iterable[str], table: Table[str, Linked]) -> list[Linked]:
        """Return the policies or roles with these ids. Skip the ids of those that were deleted."""
        return [row for row_id in ids if (row := table.rows.get(row_id)) is not None]

    def permissions_topics(self, token: TokenRow | None) -> tuple[Topic, ...]:
        """Return the topics to watch for changes to the permissions of a token. Pass None if the token does not exist."""
        return (TOKENS if token is None else token_topic(token.accessor), POLICIES, ROLES)

    def permissions_index(self, token: TokenRow | None) -> int:
        """Return the state index of the last change that may have affected the permissions of a token.

        Changes to the token itself and to any policy or role count. Pass None if the token does not exist. Changes to all tokens
        then count.
        """
        index = self._topics.latest_index(POLICIES, ROLES)
        return max(index, self._topics.latest_index(TOKENS) if token is None else token.modify_index)

    def find_last_change(self, token: TokenRow) -> int:
        """Return the state index of the last change to a token, its roles or its policies.

        Return 0 if none of them has changed since the token was created. For a token that is not stored here, only the roles and
        policies are considered, because the token's own indexes come from another datacenter.
        """
        roles = self.linked(token.roles, self.roles)
        policy_ids = [*token.policies, *(link.id for role in roles for link in role.policies or ())]
        policies = self.linked(policy_ids, self.policies)
        index = max([0, *(role.modify_index for role in roles), *(policy.modify_index for policy in policies)])
        if len(roles) < len(token.roles) or len(policies) < len(policy_ids):
            index = max(index, self._topics.latest_index(_DELETIONS))
        if self.tokens.rows.get(token.accessor) is not token:
            return index
        index = max(index, token.modify_index)
        return index if index > token.create_index else 0

    # --- Objects of the API -------------------------------------------------------------------------------------------

    def show_token(self, row: TokenRow) -> AclToken:
        """Return a token as clients see it."""
        return AclToken(secret_id=row.secret, rules=row.legacy_rules, **self._token_fields(row))

    def _token_fields(self, row: TokenRow) -> dict[str, Any]:
        return {
            "accessor_id": row.accessor,
            "name": row.name,
            "description": row.description,
            "policies": _links(row.policies, self.policies),
            "roles": _links(row.roles, self.roles),
            "service_identities": list(row.service_identities) or None,
            "node_identities": list(row.node_identities) or None,
            "templated_policies": list(row.templated_policies) or None,
            "local": row.local,
            "auth_method": row.auth_method,
            "expiration_time": Timestamp(row.expires) if row.expires else None,
            "create_time": Timestamp(row.created),
            "hash": content_hash(row),
            "create_index": row.create_index,
            "modify_index": row.modify_index,
        }

    def show_role(self, role: AclRole) -> AclRole:
        """Return a role as clients see it, with the current names of its policies."""
        return replace(role, policies=_links([link.id for link in role.policies or ()], self.policies))

    def list_tokens(self, matches: Callable[[TokenRow], bool], secret: str | None = "") -> QueryResult[Chunks[AclTokenStub]]:
        """Return the tokens that match, sorted by accessor ID.

        Each token shows the text `secret` in place of its secret. Pass None to show the real secrets.
        """
        chunks = sort_in_chunks(self.tokens.rows, matches)
        stubs = (
            [AclTokenStub(secret_id=row.secret if secret is None else secret, **self._token_fields(row)) for row in chunk]
            for chunk in chunks
        )
        return self._topics.read(stubs, TOKENS, POLICIES, ROLES)

    # --- Snapshots ----------------------------------------------------------------------------------------------------

    def sections(self) -> dict[str, Section]:
        """Return the tables by the names of their sections in a snapshot."""
        return {
            "acl_policies": table_section(self.policies, lambda row: row.id),
            "acl_roles": table_section(self.roles, lambda row: row.id),
            "acl_tokens": Section(
                self.tokens, lambda rows: self.tokens.load({row.accessor: self._share_ids(row) for row in rows})
            ),
            "acl_auth_methods": table_section(self.auth_methods, lambda row: fold(row.name)),
            "acl_binding_rules": table_section(self.binding_rules, lambda row: row.id),
            "acl_bootstrap": table_section(self.bootstrap, lambda row: row.name),
        }


def _shared_id[Linked: (AclPolicy, AclRole)](row_id: str, table: Table[str, Linked]) -> str:
    row = table.rows.get(row_id)
    return row_id if row is None else row.id


def _links(ids: Sequence[str], rows: Table[str, Any]) -> list[AclLink] | None:
    """Return a link with id and current name for each of `ids` that still exists, or None if none exists."""
    return [AclLink(row_id, rows.rows[row_id].name) for row_id in ids if row_id in rows.rows] or None


def with_hash[Linked: (AclPolicy, AclRole)](row: Linked) -> Linked:
    """Return a copy of a policy or role whose field `hash` is computed from its content."""
    return replace(row, hash=content_hash(row))


def content_hash(row: AclRow) -> bytes:
    """Return a hash of the content of an ACL object, without its indexes and its own hash."""
    ignored: dict[str, Any] = {"create_index": 0, "modify_index": 0}
    if not isinstance(row, TokenRow | AuthMethod | BindingRule):
        ignored["hash"] = None
    return hashlib.blake2b(_encoder.encode(replace(row, **ignored)), digest_size=32).digest()


_encoder: Final = msgspec.msgpack.Encoder(enc_hook=int, order="deterministic")
