"""ACL filtering of history rows.

A token may read a row if it could read the same item through a health query, the KV store, or the object's own endpoint.
"""

from discovery.acl.config_entries import PUBLIC_KINDS, find_read_permission
from discovery.acl.identity import Identity
from discovery.acl.permissions import ACL, INTENTION, KEY, MESH, NODE, OPERATOR, QUERY, SERVICE, Access
from discovery.base.identifiers import fold
from discovery.features.history.records import CATALOG, CHECKS, KV, OBJECTS
from discovery.features.history.schema import GAPS, HistoryRequest
from discovery.model.authors import CLAIMANT_KIND, HOLDER_KIND, OBJECT_KINDS, QUERY_KIND, SESSION_KIND, UNNAMED_QUERY_KIND


def sees_authors(identity: Identity) -> bool:
    """Return whether a token may see who made each change, which requires `acl:read`.

    This checks the token's actual rules and bypasses ACL report mode, which allows and records requests that would be denied.
    Otherwise report mode would list `acl:read` as a missing permission for every client that reads the history.
    """
    return identity.authorizer.actual.allows(ACL, Access.READ, "")


class Visibility:
    """Access checks for one request. The constructor raises `PermissionDenied` if the requested key or prefix is forbidden.

    `kv_prefixes` are the prefixes that this agent records. `needs_list` is true if listing keys requires the `list` permission.
    """

    def __init__(self, identity: Identity, request: HistoryRequest, kv_prefixes: tuple[str, ...], *, needs_list: bool) -> None:
        self._authorizer = identity.authorizer
        self._request = request
        self._kv_prefixes = kv_prefixes
        self._key_access = Access.READ
        if request.key:
            identity.require(KEY, Access.READ, request.key)
        elif needs_list and request.prefix:
            identity.require(KEY, Access.LIST, request.prefix)
        elif needs_list and request.table == KV and not self._authorizer.allows(KEY, Access.LIST, ""):
            # The token cannot list the whole KV store, so return only the keys on which it has `list` permission.
            self._key_access = Access.LIST

    def sees_selection(self) -> bool:
        """Return whether the token may read the node and the service named in the request.

        If not, the caller must skip the search entirely. Even the number of empty pages would reveal that the name exists.
        """
        names = ((NODE, self._request.node), (SERVICE, self._request.service))
        return all(self._may_read(resource, name) or self._may_read(resource, fold(name)) for resource, name in names if name)

    def sees_service(self, name: str) -> bool:
        return self._may_read(SERVICE, name)

    def sees_row(self, names: tuple[str, ...]) -> bool:
        """Return whether the token may read a row. `names` holds the row's values for the `selection.Table.names` columns."""
        if self._request.table == KV:
            # Hide keys that are no longer recorded, because their newest row would be mistaken for the current value.
            return names[0].startswith(self._kv_prefixes) and self._authorizer.allows(KEY, self._key_access, names[0])
        if self._request.table == GAPS:
            return any(map(self._sees_part_of, names[0].split()))
        if self._request.table == OBJECTS:
            return self._sees_object(*names)
        node, service, service_id = names
        return self._may_read(NODE, node) and (not service_id or self._may_read(SERVICE, service))

    def _sees_object(self, kind: str, name: str) -> bool:
        if kind in (*OBJECT_KINDS, SESSION_KIND, UNNAMED_QUERY_KIND, QUERY_KIND):
            return self._authorizer.actual.allows(ACL, Access.READ, "") or (kind == QUERY_KIND and self._may_read(QUERY, name))
        if kind in (HOLDER_KIND, CLAIMANT_KIND):
            # These rows also name a node.
            return self._may_read(SERVICE, name) and self._authorizer.allows_all(NODE, Access.READ)
        if kind == INTENTION:
            return self._may_read(INTENTION, name)
        return kind in PUBLIC_KINDS or self._authorizer.allows(*find_read_permission(kind, name))

    def _sees_part_of(self, table: str) -> bool:
        """Return whether the token could read at least one row of `table`. If not, that table's gaps are hidden too."""
        authorizer = self._authorizer
        if authorizer.actual is not authorizer:
            return True
        if table in (CHECKS, CATALOG):
            return authorizer.allows_any(Access.READ, (NODE,))
        if table == OBJECTS:
            return authorizer.allows_any(Access.READ, (ACL, SERVICE, INTENTION, MESH, OPERATOR, QUERY))
        return any(authorizer.allows_part_of_tree(Access.READ, prefix) for prefix in self._kv_prefixes)

    def _may_read(self, resource: str, name: str) -> bool:
        return self._authorizer.allows(resource, Access.READ, name)
