"""Parser for the rules of a policy, which are written in HCL or JSON.

Consul ignores unknown resources and fields. Here they cause a warning that names the position and the most similar valid name.
A new policy is rejected only if the ignored text, spelled correctly, would remove a permission, because its tokens would then
have more permissions than the author intended. The same goes for a pattern rule that a prefix rule overrides.

Source: Consul's documentation of ACL rules.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from typing import Final, NoReturn
lazy import difflib

import msgspec

from discovery.base.errors import InvalidRequest
from discovery.syntax.go_text import clean_text
from discovery.syntax.hcl import Entry, Node, Scalar, SyntaxFault, Table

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
    UNNAMED,
    Access,
    Permission,
)
from .syntax import read

_NAMED: Final = (AGENT, EVENT, KEY, NODE, QUERY, SERVICE, SESSION)


class Match(Enum):
    """How a rule matches names: exactly, by prefix or by pattern. The value is the suffix in a policy, as in `key_prefix`.

    A `*` in a pattern stands for any text. Consul has no patterns.
    """

    EXACT = ""
    PREFIX = "_prefix"
    PATTERN = "_match"


_RESOURCES: Final = {name: (name, Match.PREFIX) for name in (ACL, KEYRING, MESH, OPERATOR, PEERING)} | {
    name + match.value: (name, match) for match in Match for name in _NAMED
}
"""Resource and kind of match for each keyword of a policy, such as `key_prefix`.

A resource without names, such as `operator`, is treated as a prefix rule that matches everything.
"""
_SCOPES: Final = frozenset({"namespace", "namespace_prefix", "partition", "partition_prefix"})
"""Blocks of Consul Enterprise that contain further rules."""
_WITHOUT_EFFECT: Final = _SCOPES | {"identity", "identity_prefix"}
"""Resources that only other editions or later releases of Consul have. Rules for them have no effect here."""
MAX_LENGTH: Final = 65_536
"""Maximum length of a policy's rules, in characters.

The first use of a policy parses it on the event loop, which takes 200 ms at this length.
"""
_POLICY = "policy"
_INTENTIONS = "intentions"
_SENTINEL = "sentinel"
_FIELDS: Final = {KEY: (_POLICY, _SENTINEL), SERVICE: (_POLICY, _INTENTIONS, _SENTINEL)}


class InvalidRules(InvalidRequest):
    """Text of a policy that is not valid. The message names the line and the column."""


class Rule(msgspec.Struct, frozen=True):
    """Access that a policy grants to the object `name`, or to all objects whose names match it.

    Rules for resources without names have an empty prefix. `intentions` is the access to the intentions of a service, if the rule
    states it. `line` is the line in the text of the policy, or 0.
    """

    resource: str
    name: str
    access: Access
    match: Match = Match.EXACT
    intentions: Access | None = None
    line: int = 0

    def __str__(self) -> str:
        """Return the rule as it is written in a policy."""
        access = self.access.name.lower()
        if self.resource in UNNAMED:
            return f'{self.resource} = "{access}"'
        intentions = "" if self.intentions is None else f' {_INTENTIONS} = "{self.intentions.name.lower()}"'
        return f'{self.header} {{ {_POLICY} = "{access}"{intentions} }}'

    @property
    def intention_access(self) -> Access:
        """Access to intentions, stated or implied. Only service rules grant any."""
        if self.resource != SERVICE:
            return Access.DENY
        return min(self.access, Access.READ) if self.intentions is None else self.intentions

    @property
    def header(self) -> str:
        """Resource and name as they are written in a policy, for example `key_prefix "app/"`."""
        if self.resource in UNNAMED:
            return self.resource
        return f"{self.resource}{self.match.value} {quote(self.name)}"


class ParsedRules(msgspec.Struct, frozen=True):
    """Rules of a policy, and remarks for its author about rules that probably do not do what was intended.

    `ignored` has a remark for each unknown resource or field.
    """

    rules: tuple[Rule, ...]
    warnings: tuple[str, ...]
    ignored: tuple[str, ...]


def quote(name: str) -> str:
    """Return `name` as a quoted HCL string."""
    return msgspec.json.encode(name).decode()


def granting_rule(permission: Permission) -> Rule:
    """Return the rule that grants a permission, and as little else as possible."""
    resource = permission.resource
    access = permission.access
    name = permission.name
    # An intention for all services needs a rule for all of them.
    if resource in UNNAMED or (resource == INTENTION and name == "*"):
        name = ""
    match = Match.PREFIX if permission.is_prefix or not name else Match.EXACT
    if resource == INTENTION:
        return Rule(SERVICE, name, Access.READ, match, access)
    return Rule(resource, name, access, match)


def count_fixed_characters(pattern: str) -> int:
    """Return the number of characters other than `*` in a pattern. If several patterns match, the highest number decides."""
    return len(pattern) - pattern.count("*")


def matches_pattern(name: str, pattern: str) -> bool:
    """Return whether `name` matches `pattern`, in which `*` stands for any text. It scans the name at most once for each `*`."""
    first, *middle, last = pattern.split("*")
    if len(name) < len(first) + len(last) or not name.startswith(first) or not name.endswith(last):
        return False
    position = len(first)
    end = len(name) - len(last)
    for part in middle:
        position = name.find(part, position, end)
        if position < 0:
            return False
        position += len(part)
    return True


def find_overridden_patterns(rules: Sequence[Rule]) -> Iterator[tuple[Rule, Rule]]:
    """Yield each pattern rule whose names all have a prefix rule, together with the longest such rule."""
    # Of several rules for one prefix, the one that applies comes last.
    ranked = sorted(rules, key=lambda rule: (rule.access is Access.DENY, rule.access))
    prefixes = {(rule.resource, rule.name): rule for rule in ranked if rule.match is Match.PREFIX}
    lengths = sorted({len(name) for _, name in prefixes}, reverse=True)
    for rule in rules:
        if rule.match is Match.PATTERN:
            start = rule.name.partition("*")[0]
            covering = (prefixes.get((rule.resource, start[:length])) for length in lengths if length <= len(start))
            if prefix := next(filter(None, covering), None):
                yield rule, prefix


def _find_bypassed_denials(rules: Sequence[Rule]) -> Iterator[tuple[Rule, Rule]]:
    """Yield each pattern rule with `deny`, together with a longer prefix rule that grants access to some of its names.

    A prefix whose names all match the pattern does not count. It is the more specific rule, and so an intended exception.
    """
    prefixes = [rule for rule in rules if rule.match is Match.PREFIX]
    denied = {rule.header for rule in prefixes if rule.access is Access.DENY}
    grants = {(rule.resource, rule.name): rule for rule in prefixes if rule.header not in denied}
    keys = sorted(grants)
    for rule in rules:
        if rule.match is Match.PATTERN and rule.access is Access.DENY:
            start = rule.name.partition("*")[0]
            for position in range(bisect_left(keys, (rule.resource, start)), len(keys)):
                prefix = grants[keys[position]]
                if prefix.resource != rule.resource or not prefix.name.startswith(start):
                    break
                if not (rule.name.endswith("*") and matches_pattern(prefix.name, rule.name)):
                    yield rule, prefix


def check_length(text: str) -> None:
    """Raise `InvalidRules` if the text of a new policy is too long."""
    if len(text) > MAX_LENGTH:
        raise InvalidRules(
            f"Failed to parse ACL rules: the text has {len(text)} characters, and at most {MAX_LENGTH} are allowed;"
            " use prefixes, or several policies"
        )


def parse(text: str, *, strict: bool = True) -> ParsedRules:
    """Return the rules of a policy. Raises `InvalidRules`.

    Unless `strict` is set, the text may be longer than `MAX_LENGTH`, and unknown resources and fields and overridden
    patterns are ignored even if they would remove a permission.
    """
    if strict:
        check_length(text)
    return _Parser(text, strict=strict).parse()


class _Parser:
    def __init__(self, text: str, *, strict: bool) -> None:
        self._text = clean_text(text)
        self._strict = strict
        self._line_starts = [0, *(match.end() for match in re.finditer("\n", text))]
        self._named: list[Rule] = []
        self._unnamed: dict[str, Rule] = {}
        self._first_lines: dict[str, int] = {}
        self._warnings: list[str] = []
        self._ignored: list[str] = []
        self._unknown_blocks: list[tuple[Entry, str]] = []
        """Unknown resources and blocks within rules, each with its message. They are judged when all rules are known."""

    def parse(self) -> ParsedRules:
        try:
            for entry in read(self._text).entries:
                if entry.key.lower() in _RESOURCES or entry.key.lower() in _WITHOUT_EFFECT:
                    self._add_resource(entry)
                else:
                    self._unknown_blocks.append((entry, f"unknown resource {quote(entry.key)}{_suggest(entry.key, _RESOURCES)}"))
        except SyntaxFault as fault:
            self._refuse(fault.offset, str(fault))
        for entry, message in self._unknown_blocks:
            self._ignore(entry.offset, message, restricts=self._strict and self._would_restrict(entry))
        if self._strict:
            self._refuse_overridden_patterns()
        return ParsedRules((*self._unnamed.values(), *self._named), tuple(self._warnings), tuple(self._ignored))

    def _refuse_overridden_patterns(self) -> None:
        """Reject a pattern rule that is meant as an exception to a prefix rule. The prefix rule would win."""
        for pattern, prefix in find_overridden_patterns(self._named):
            if pattern.access < prefix.access or pattern.intention_access < prefix.intention_access:
                self._refuse_pattern(pattern, prefix, "would restrict nothing")
        for pattern, prefix in _find_bypassed_denials(self._named):
            self._refuse_pattern(pattern, prefix, f"would deny nothing that starts with {quote(prefix.name)}")

    def _refuse_pattern(self, pattern: Rule, prefix: Rule, problem: str) -> NoReturn:
        advice = f"replace that rule by {pattern.resource}{Match.PATTERN.value} {quote(prefix.name + '*')}"
        if count_fixed_characters(pattern.name) < len(prefix.name):
            advice += f", and add deny patterns that start with {quote(prefix.name)}, because the longest pattern wins"
        self._refuse(
            self._first_lines[pattern.header],
            f"{pattern.header} {problem}, because {prefix.header} in line {prefix.line} overrides it; {advice}",
        )

    def _would_restrict(self, entry: Entry) -> bool:
        """Return whether an ignored entry has a `deny`, or less access than the policy grants without it."""
        if Access.DENY in _list_levels(entry.node):
            return True
        blocks = entry.node.entries if isinstance(entry.node, Table) else []
        if entry.key.lower() in _WITHOUT_EFFECT:
            # Neither the keyword nor the block's name is a misspelled resource, even if it looks like one.
            bodies = [block.node for block in blocks if isinstance(block.node, Table)]
            return any(self._would_restrict(rule) for body in bodies for rule in body.entries)
        if not (word := _find_similar(entry.key, _RESOURCES)):
            return any(map(self._would_restrict, blocks))
        resource, match = _RESOURCES[word]
        if resource in UNNAMED:
            # Without a rule of their own, `mesh` and `peering` follow `operator`.
            rule = self._unnamed.get(resource) or self._unnamed.get(OPERATOR if resource in (MESH, PEERING) else resource)
            return rule is not None and any(level < rule.access for level in _list_levels(entry.node))
        return any(self._would_narrow(resource, match, block) for block in blocks)

    def _would_narrow(self, resource: str, match: Match, block: Entry) -> bool:
        """Return whether a rule for the name of `block` would grant less than the rule that now decides about this name."""
        rules = [rule for rule in self._named if rule.resource == resource]
        if any((rule.name, rule.match) == (block.key, match) for rule in rules):
            # Of two rules for one name, the higher access applies.
            return False
        prefixes = [rule for rule in rules if rule.match is Match.PREFIX and block.key.startswith(rule.name)]
        longest = max((len(rule.name) for rule in prefixes), default=0)
        wider = [rule for rule in prefixes if len(rule.name) == longest] or [r for r in rules if r.match is Match.PATTERN]
        fields = block.node.entries if isinstance(block.node, Table) else []
        return any(_is_lower(field, rule) for field in fields for rule in wider)

    def _add_resource(self, entry: Entry) -> None:
        word = entry.key.lower()
        if word in _WITHOUT_EFFECT:
            advice = "move the rules that you need out of this block" if word in _SCOPES else "remove it"
            self._unknown_blocks.append((entry, f"{word} has no effect: this binary has no such resource; {advice}"))
            return
        resource, match = _RESOURCES[word]
        if resource in UNNAMED:
            self._add_unnamed(resource, entry)
            return
        if not isinstance(entry.node, Table):
            self._refuse(entry.offset, f'{word} needs a name; write {word} "<name>" {{ policy = "read" }}')
        for named in entry.node.entries:
            self._add_named(resource, named, word, match)

    def _add_unnamed(self, resource: str, entry: Entry) -> None:
        if not isinstance(entry.node, Scalar):
            self._refuse(entry.offset, f'{resource} has no name and no block; write {resource} = "read"')
        if entry.node.value:
            self._add(Rule(resource, "", self._access(entry.node, resource, resource), Match.PREFIX), entry.offset)

    def _add_named(self, resource: str, entry: Entry, word: str, match: Match) -> None:
        header = f"{word} {quote(entry.key)}"
        if not isinstance(entry.node, Table):
            self._refuse(entry.offset, f'{header} needs a block; write {header} {{ policy = "read" }}')
        known = _FIELDS.get(resource, (_POLICY,))
        fields = self._fields(entry.node, header, known)
        unknown = [
            (field, f"unknown field {quote(field.key)} of {header}{_suggest(field.key, known)}")
            for field in entry.node.entries
            if field.key.lower() not in known
        ]
        if _POLICY not in fields:
            if unknown:
                self._refuse(unknown[0][0].offset, unknown[0][1])
            place = self._locate(entry.offset)
            raise InvalidRules(f"Invalid {word} policy: {place}: {header} has no policy; add policy = {_levels(resource)}")
        access = self._access(fields[_POLICY], word, resource)
        stated = fields.get(_INTENTIONS)
        intentions = None
        if stated is not None and stated != Scalar("", stated.offset):
            intentions = self._access(stated, f"{word} intentions", resource)
        if not entry.key and match is Match.EXACT:
            self._warn(entry.offset, f'{header} matches only the empty name; did you mean {word}{Match.PREFIX.value} ""?')
        if match is Match.PATTERN and "*" not in entry.key:
            self._refuse(entry.offset, f"{header} has no '*'; use {resource} for a single name")
        rule = Rule(resource, entry.key, access, match, intentions)
        for field, message in unknown:
            if isinstance(field.node, Table):
                # A misplaced brace puts the next rule into this one.
                self._unknown_blocks.append((field, message))
            else:
                self._ignore(field.offset, message, restricts=self._strict and _is_lower(field, rule))
        self._add(rule, entry.offset)

    def _fields(self, block: Table, header: str, known: Iterable[str]) -> dict[str, Node]:
        fields: dict[str, Node] = {}
        for entry in block.entries:
            name = entry.key.lower()
            if name not in known:
                continue
            if name in fields:
                self._warn(entry.offset, f"{header} sets {name} twice; only the last one counts")
            if name == _SENTINEL:
                self._warn(entry.offset, f"{name} has no effect: this binary does not support Sentinel")
            fields[name] = entry.node
        return fields

    def _access(self, node: Node, word: str, resource: str) -> Access:
        """Return the level of access that a policy states. Only keys have the level `list`."""
        text = str(node.value) if isinstance(node, Scalar) else "{}"
        level = text.upper()
        if level not in Access.__members__ or (level == Access.LIST.name and resource != KEY):
            place = self._locate(node.offset)
            raise InvalidRules(f"Invalid {word} policy: {place}: the level is {quote(text)}, expected {_levels(resource)}")
        return Access[level]

    def _add(self, rule: Rule, offset: int) -> None:
        """Add a parsed rule, and warn if the policy already has a rule for the same name.

        Such rules are merged later. But for a resource without names, such as `operator`, only the last rule counts.
        """
        line, _ = self._position(offset)
        rule = msgspec.structs.replace(rule, line=line)
        is_unnamed = rule.resource in UNNAMED
        first = self._first_lines.setdefault(rule.header, offset)
        if first != offset:
            effect = "only the last one counts" if is_unnamed else "the stronger applies: deny, write, list, read"
            self._warn(offset, f"{rule.header} is also in line {self._position(first)[0]}; {effect}")
        if is_unnamed:
            self._unnamed[rule.resource] = rule
        else:
            self._named.append(rule)

    def _position(self, offset: int) -> tuple[int, int]:
        """Return the line and the column, counted from 1."""
        line = bisect_right(self._line_starts, offset)
        return line, offset - self._line_starts[line - 1] + 1

    def _locate(self, offset: int) -> str:
        line, column = self._position(offset)
        return f"line {line}, column {column}"

    def _warn(self, offset: int, message: str) -> None:
        self._warnings.append(f"{self._locate(offset)}: {message}")

    def _ignore(self, offset: int, message: str, *, restricts: bool) -> None:
        if restricts:
            self._refuse(offset, f"{message} (to ignore it would grant more access than intended)")
        self._ignored.append(f"{self._locate(offset)}: {message}")

    def _refuse(self, offset: int, message: str) -> NoReturn:
        raise InvalidRules(f"Failed to parse ACL rules: {self._locate(offset)}: {message}")


def _levels(resource: str) -> str:
    return '"deny", "read", "list" or "write"' if resource == KEY else '"deny", "read" or "write"'


def _list_levels(node: Node) -> Iterator[Access]:
    """Yield each level of access that is written in `node`, at any depth."""
    if isinstance(node, Table):
        for entry in node.entries:
            yield from _list_levels(entry.node)
    elif isinstance(node, Scalar) and (level := str(node.value).upper()) in Access.__members__:
        yield Access[level]


def _is_lower(field: Entry, rule: Rule) -> bool:
    """Return whether `field`, which may be misspelled, states less access than `rule` grants."""
    meant = _find_similar(field.key, (_POLICY, _INTENTIONS))
    granted = rule.access
    if meant == _INTENTIONS:
        if rule.resource != SERVICE:
            return False
        granted = rule.intention_access
    return any(level < granted and (meant or level is Access.DENY) for level in _list_levels(field.node))


def _find_similar(word: str, known: Iterable[str]) -> str:
    """Return the name in `known` that is most similar to `word`, or an empty text if none is similar."""
    return next(iter(difflib.get_close_matches(word.lower(), known, n=1)), "")


def _suggest(word: str, known: Iterable[str]) -> str:
    """Return a hint that suggests the name in `known` that is most similar to `word`. If none is similar, it lists all."""
    similar = _find_similar(word, known)
    return f'; did you mean "{similar}"?' if similar else f"; expected one of: {', '.join(sorted(known))}"
