"""Decisions about requests, from the rules of a token.

A token can have several policies, and several of their rules can match one name. The most specific rule decides, no matter which
policy has it: an exact rule, or else the rule with the longest prefix. Patterns apply only to names that no other rule matches.
If no rule matches, the default policy applies. Of two rules for the same name, `deny` wins, and otherwise the higher access.

For example, a token has `key_prefix "app/"` with `write`, and `key "app/secret"` with `read`:

1. A write to `app/config` matches only the prefix, and is allowed.
2. A write to `app/secret` matches both rules. The exact rule decides, so the write is denied.
3. A read of `other` matches no rule, so the default policy decides.

Names of nodes, services and queries are case-insensitive in the catalog. To compare only the given spelling would let a client
avoid a rule that denies `web` by requesting `WEB`. So access must be granted twice: for the given spelling, and with the letter
case ignored. A different spelling then neither avoids a rule nor gains from one.

Source: Consul's documentation of ACL rules.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from discovery.base.identifiers import fold

from .permissions import (
    ACL,
    AGENT,
    EVENT,
    INTENTION,
    KEY,
    KEYRING,
    MESH,
    NODE,
    OPERATOR,
    PEERING,
    QUERY,
    SERVICE,
    SESSION,
    Access,
)
from .rules import Match, Rule, count_fixed_characters, matches_pattern

RESOURCES: Final = (ACL, AGENT, EVENT, INTENTION, KEY, KEYRING, MESH, NODE, OPERATOR, PEERING, QUERY, SERVICE, SESSION)
"""All resources that a request can need access to."""
FALLBACKS: Final = {MESH: OPERATOR, PEERING: OPERATOR}
"""Resources that use the rules of another resource if the token has no rule for them: `mesh` and `peering` use `operator`."""
CASE_INSENSITIVE: Final = (AGENT, INTENTION, NODE, QUERY, SERVICE, SESSION)
"""Resources whose object names are case-insensitive."""
_NO_RULES: Final[dict[str, Access]] = {}
ALL_SERVICES: Final = "*"
"""Name that stands for all services in an intention."""


def stronger(first: Access, second: Access) -> Access:
    """Return the access that wins if two rules for the same name differ. The order of precedence is deny, write, list, read."""
    return Access.DENY if Access.DENY in (first, second) else max(first, second)


def fold_letters(name: str) -> str:
    """Return `name` in lower case, converting each letter independently of its position.

    A prefix of the name then remains a prefix of the result. `fold` does not ensure this, because it gives a Greek sigma at the
    end of a word a different form.
    """
    return fold(name).replace("\N{GREEK SMALL LETTER FINAL SIGMA}", "\N{GREEK SMALL LETTER SIGMA}")


def implied_intentions(access: Access) -> Access:
    """Return the access to a service's intentions that follows from `access` to the service, if no rule sets `intentions`.

    Any access to the service allows reading its intentions, and `deny` denies it.
    """
    return Access.DENY if access is Access.DENY else Access.READ


class _Names:
    """Compiled rules for one resource, such as `key`: the access to each name.

    - `default` applies to names without a rule. A rule for the empty prefix sets it.
    - `lengths` has the lengths of the other prefixes, longest first.
    - `patterns` is sorted by precedence. Patterns apply only if no prefix matches.
    - `is_uniform` is true if `default` applies to all names that are not in `exact`.
    - `lowest` and `highest` are the extremes of the access in all rules, including the default.
    - `folded` has the same rules in lower case. It is None if ignoring the case could never reduce the access.
    """

    __slots__ = ("default", "exact", "folded", "highest", "is_uniform", "lengths", "lowest", "patterns", "prefixes")

    def __init__(self, default: Access, rules: Mapping[Match, dict[str, Access]]) -> None:
        self.exact = rules.get(Match.EXACT, _NO_RULES)
        self.prefixes = rules.get(Match.PREFIX, _NO_RULES)
        self.default = self.prefixes.get("", default)
        self.lengths = tuple(sorted({len(prefix) for prefix in self.prefixes if prefix}, reverse=True))
        patterns = _NO_RULES if "" in self.prefixes else rules.get(Match.PATTERN, _NO_RULES)
        self.patterns = tuple(sorted(patterns.items(), key=_pattern_order))
        self.is_uniform = not self.lengths and not self.patterns
        levels = {self.default, *self.exact.values(), *self.prefixes.values(), *patterns.values()}
        self.lowest = min(levels)
        self.highest = max(levels)
        self.folded: _Names | None = None

    def add_folded(self, rules: Mapping[Match, dict[str, Access]]) -> None:
        """Store a copy of `rules` with lower-case names in `folded`. An access must then be allowed by both sets of rules.

        No copy is stored if it could never deny an access that the original rules allow.
        """
        levels = {access for names in rules.values() for name, access in names.items() if name}
        if len(levels) <= 1 and all(access >= self.default for access in levels):
            return
        folded: _Merged = {}
        for match, names in rules.items():
            for name, access in names.items():
                _add(folded.setdefault(match, {}), fold_letters(name), access)
        self.folded = _Names(self.default, folded)

    def find(self, name: str) -> Access:
        granted = self.exact.get(name)
        return self.find_match(name) if granted is None else granted

    def find_match(self, name: str, *, is_tree: bool = False) -> Access:
        """Return the access that the longest matching prefix grants to `name`.

        If no prefix matches, use the patterns or the default. With `is_tree`, return the access to all names that begin with
        `name`. Rules for longer names are ignored, so the caller must check those separately.
        """
        for length in self.lengths:
            # A slice that is longer than the name is the name itself, which is then the longest possible prefix.
            if (access := self.prefixes.get(name[:length])) is not None:
                return access
        if not self.patterns:
            return self.default
        if is_tree:
            return min((self.default, *(access for _, access in self.patterns)))
        return next((access for pattern, access in self.patterns if matches_pattern(name, pattern)), self.default)

    def below(self, prefix: str) -> Iterator[Access]:
        """Yield the access of all rules whose names begin with `prefix`."""
        for rules in (self.exact, self.prefixes):
            yield from (access for name, access in rules.items() if name.startswith(prefix))


class _Resources(dict[str, _Names]):
    """Compiled rules of a token, by resource.

    A resource for which the token has no rules is added on first use. This saves memory, because there may be many tokens.
    """

    __slots__ = ("_default",)

    def __init__(self, rules: Iterable[Rule], default: Access) -> None:
        merged, intentions = _merge(rules)
        super().__init__({resource: _create_names(resource, default, names) for resource, names in merged.items()})
        self._default = default
        if any(intentions.values()):
            self[INTENTION] = self._create_intentions(intentions)

    def __missing__(self, resource: str) -> _Names:
        if resource == INTENTION and SERVICE in self:
            names = self._create_intentions({})
        elif FALLBACKS.get(resource) in self:
            names = self[FALLBACKS[resource]]
        else:
            names = _WITHOUT_RULES[self._default][resource]
        self[resource] = names
        return names

    def _create_intentions(self, stated: Mapping[Match, dict[str, Access]]) -> _Names:
        """Compile the rules for intentions from the rules for services (see `implied_intentions`).

        `stated` has the access that service rules set explicitly with `intentions`. It overrides the implied access.
        """
        services = self[SERVICE]
        rules = {Match.EXACT: services.exact, Match.PREFIX: services.prefixes, Match.PATTERN: dict(services.patterns)}
        implied = {
            match: {name: implied_intentions(access) for name, access in names.items()} | stated.get(match, {})
            for match, names in rules.items()
        }
        result = _Names(self._default, implied)
        # To read the intentions of all services, one readable service is enough.
        result.exact[ALL_SERVICES] = Access.WRITE if result.lowest is Access.WRITE else min(result.highest, Access.READ)
        result.add_folded(implied)
        return result


class Authorizer:
    """Compiled rules of a token, which decide whether the token has a permission.

    `key` identifies the set of rules and the default policy: two authorizers with the same key make the same decisions.
    """

    __slots__ = ("__weakref__", "_resources", "allows_by_default", "key")

    def __init__(self, rules: Iterable[Rule], *, allow_by_default: bool, key: str) -> None:
        self.key = key
        self.allows_by_default = allow_by_default
        self._resources = _Resources(rules, Access.WRITE if allow_by_default else Access.DENY)

    @property
    def actual(self) -> Authorizer:
        """Authorizer that gives the real decisions of the rules, which is normally this object.

        In report mode, a wrapper allows requests even if a permission is missing. That wrapper returns the authorizer that it
        wraps.
        """
        return self

    def allows(self, resource: str, access: Access, name: str = "") -> bool:
        """Return whether the rules grant `access` to the object `name`. For sessions and agents, `name` is a node name."""
        names = self._resources[resource]
        granted = names.exact.get(name)
        if granted is None:
            # Most rules have no prefix, or the empty one. A long list then needs no further call for each name.
            granted = names.default if names.is_uniform else names.find_match(name)
        if names.folded is not None and granted >= access:
            granted = names.folded.find(fold_letters(name))
        return granted >= access

    def denies(self, rule: Rule) -> bool:
        """Return whether the token has a `deny` rule for the same name as `rule`. Adding `rule` would then grant nothing."""
        names = self._resources[rule.resource]
        if names is self._resources.get(FALLBACKS.get(rule.resource, "")):
            return False
        return (names.exact if rule.match is Match.EXACT else names.prefixes).get(rule.name) is Access.DENY

    @property
    def connects_by_default(self) -> bool:
        """Whether a service may connect to another one if no intention decides about them."""
        return self.allows_by_default

    def allows_all(self, resource: str, access: Access) -> bool:
        """Return whether the rules grant `access` to every name, so that a list needs no filter."""
        return self._resources[resource].lowest >= access

    def allows_any(self, access: Access, resources: Iterable[str] = RESOURCES) -> bool:
        """Return whether the rules grant `access` to at least one name of at least one of `resources`."""
        return any(self._resources[resource].highest >= access for resource in resources)

    def allows_part_of_tree(self, access: Access, prefix: str) -> bool:
        """Return whether the rules may grant `access` to some key that begins with `prefix`.

        Every pattern rule is assumed to match such a key, so the result can be true although no key is accessible.
        """
        keys = self._resources[KEY]
        return max(keys.find_match(prefix), *keys.below(prefix), *(level for _, level in keys.patterns), Access.DENY) >= access

    def allows_tree(self, access: Access, prefix: str) -> bool:
        """Return whether the rules grant `access` to every possible key below `prefix`, whether or not it exists."""
        keys = self._resources[KEY]
        return keys.find_match(prefix, is_tree=True) >= access and all(below >= access for below in keys.below(prefix))


_Merged = dict[Match, dict[str, Access]]


def _merge(rules: Iterable[Rule]) -> tuple[dict[str, _Merged], _Merged]:
    """Merge the rules that have the same name, and return two tables.

    The first has the access by resource, kind of match and name. The second has the explicit access to intentions, by kind of
    match and service name.
    """
    merged: dict[str, _Merged] = {}
    intentions: _Merged = {}
    for rule in rules:
        _add(merged.setdefault(rule.resource, {}).setdefault(rule.match, {}), rule.name, rule.access)
        if rule.intentions is not None:
            _add(intentions.setdefault(rule.match, {}), rule.name, rule.intentions)
    return merged, intentions


def _add(names: dict[str, Access], name: str, access: Access) -> None:
    present = names.get(name)
    names[name] = access if present is None else stronger(present, access)


def _pattern_order(item: tuple[str, Access]) -> tuple[int, bool, int]:
    """Return the sort key of a pattern rule. More specific patterns come first, and among equals the stronger access."""
    pattern, access = item
    return -count_fixed_characters(pattern), access is not Access.DENY, -access


def _create_names(resource: str, default: Access, rules: _Merged) -> _Names:
    """Compile the rules for one resource.

    If the only rule covers all names, such as `node_prefix ""`, return an object that all such tokens share, to save memory.
    """
    if rules.keys() == {Match.PREFIX} and rules[Match.PREFIX].keys() == {""}:
        return _WHOLE[rules[Match.PREFIX][""]]
    # The default policy never gives access to tokens and policies.
    names = _Names(Access.DENY if resource == ACL else default, rules)
    if resource in CASE_INSENSITIVE:
        names.add_folded(rules)
    return names


_WHOLE: Final = {access: _Names(access, {Match.PREFIX: {"": access}}) for access in Access}
"""Shared compiled rules for a resource whose only rule has the empty prefix, by the access that this rule grants."""
_WITHOUT_RULES: Final = {
    default: {resource: _Names(Access.DENY if resource == ACL else default, {}) for resource in RESOURCES}
    for default in (Access.DENY, Access.WRITE)
}
"""Shared compiled rules for the resources for which a token has no rule, by default policy and resource."""

ALLOW_ALL: Final = Authorizer([Rule(ACL, "", Access.WRITE, Match.PREFIX)], allow_by_default=True, key="")
"""Authorizer of every request while ACLs are disabled."""
