"""The kind `service-intentions`. `intention_problems.py` has the rules that its sources share with all other intentions."""

from typing import Final

from msgspec.structs import replace

from discovery.features.mesh.entry_sizes import SOURCES
from discovery.syntax.field_names import always

from .base import (
    HTTP_METHODS,
    NewerEntry,
    Part,
    Scoped,
    require,
    require_absolute_paths,
    require_at_most_one,
    require_choice,
    require_one,
    require_set,
    require_unique,
)
from .jwt_provider import JWTRequirement

_ACTIONS: Final = ("allow", "deny")


class PermissionHeader(Part, frozen=True, kw_only=True):
    name: str = always(str)
    present: bool = False
    exact: str = ""
    prefix: str = ""
    suffix: str = ""
    contains: str = ""
    regex: str = ""
    invert: bool = False
    ignore_case: bool = False

    def validate(self) -> None:
        require_set(self, "name")
        require_one(self, "present", "exact", "prefix", "suffix", "contains", "regex")
        require_at_most_one(self, "ignore_case", "present", "regex")

    def get_pattern(self) -> str:
        return self.regex


class PermissionHTTP(Part, frozen=True, kw_only=True):
    path_exact: str = ""
    path_prefix: str = ""
    path_regex: str = ""
    header: list[PermissionHeader] | None = None
    methods: list[str] | None = None

    def validate(self) -> None:
        require(self != PermissionHTTP(), "a path, Header or Methods is required")
        require_at_most_one(self, "path_exact", "path_prefix", "path_regex")
        require_absolute_paths(self, "path_exact", "path_prefix")
        require_choice(self, "methods", *HTTP_METHODS)
        require_unique("Methods", self.methods or ())

    def get_pattern(self) -> str:
        return self.path_regex


class IntentionPermission(Part, frozen=True, kw_only=True):
    action: str = always(str)
    http: PermissionHTTP | None = None
    jwt: JWTRequirement | None = None

    def validate(self) -> None:
        require_set(self, "action", "http")
        require_choice(self, "action", *_ACTIONS)


class SourceIntention(Scoped, frozen=True, kw_only=True):
    name: str = always(str)
    peer: str = ""
    sameness_group: str = ""
    action: str = ""
    permissions: list[IntentionPermission] | None = None
    precedence: int = always(int)
    type: str = always(str)
    description: str = ""
    legacy_id: str = ""
    legacy_meta: dict[str, str] | None = None
    legacy_create_time: str = ""
    legacy_update_time: str = ""

    def validate(self) -> None:
        require_at_most_one(self, "peer", "sameness_group")
        require("*" not in self.peer + self.sameness_group, "Peer and SamenessGroup cannot contain a wildcard")
        require(not self.legacy_meta, "LegacyMeta must be omitted. Move its content to the Meta of the entry.")


class ServiceIntentions(NewerEntry, frozen=True, kw_only=True):
    sources: list[SourceIntention] | None = None
    jwt: JWTRequirement | None = None

    def validate(self) -> None:
        require(self.sources, "At least one source is required")
        count = len(self.sources or ())
        limit = SOURCES.maximum
        require(count <= limit, f'Sources has {count} items, expected at most {limit}. Use the source "*".')
        seen = set()
        for number, source in enumerate(self.sources or ()):
            location = f"Sources[{number}]"
            key = (source.name.lower(), source.peer, source.sameness_group)
            require(source.name, f"{location}.Name is required")
            require(key not in seen, f'{location} defines "{source.name}" more than once')
            seen.add(key)
            require(bool(source.action) != bool(source.permissions), f"{location} must set either Action or Permissions")
            require(source.action in ("", *_ACTIONS), f"{location}.Action must be set to 'allow' or 'deny'")
            problem = f"{location}.Permissions cannot be specified on intentions with wildcarded destinations"
            require(not source.permissions or self.name != "*", problem)


def normalize_intentions(entry: ServiceIntentions) -> ServiceIntentions:
    return replace(entry, sources=[_normalize_source(source) for source in entry.sources or ()])


def _normalize_source(source: SourceIntention) -> SourceIntention:
    permissions = [_normalize_permission(permission) for permission in source.permissions or ()]
    return replace(source, permissions=permissions or None)


def _normalize_permission(permission: IntentionPermission) -> IntentionPermission:
    http = permission.http
    if http is None or not http.methods:
        return permission
    return replace(permission, http=replace(http, methods=[method.upper() for method in http.methods]))
