"""Warnings about rules that are valid, but probably not what their author intended."""

from collections.abc import Iterable, Iterator

from .authorizer import implied_intentions
from .permissions import SERVICE, UNNAMED, Access
from .rules import Match, Rule, parse


def find_warnings(text: str) -> list[str]:
    """Return the warnings about the text of a policy. Each begins with its line number. Raises `InvalidRules`.

    Unknown resources and fields are left out, because the agent reports them in its response.
    """
    parsed = parse(text)
    return [*parsed.warnings, *_find_redundant(parsed.rules)]


def _find_redundant(rules: Iterable[Rule]) -> Iterator[str]:
    """Yield a warning for each rule that has no effect.

    A rule has no effect if the closest prefix rule that covers it grants the same access. A pattern rule has no effect if the
    resource has a rule for the empty prefix.
    """
    named = [rule for rule in rules if rule.resource not in UNNAMED]
    prefixes = {(rule.resource, rule.name): rule for rule in named if rule.match is Match.PREFIX}
    lengths = sorted({len(name) for _, name in prefixes}, reverse=True)
    for rule in named:
        if rule.match is Match.PATTERN:
            if (whole := prefixes.get((rule.resource, ""))) is not None:
                yield f"line {rule.line}: {rule.header} has no effect: {whole.header} in line {whole.line} overrides all patterns"
            continue
        longest = len(rule.name) - (rule.match is Match.PREFIX)
        shorter = (prefixes.get((rule.resource, rule.name[:length])) for length in lengths if length <= longest)
        covering = next((prefix for prefix in shorter if prefix is not None), None)
        if covering is not None and _granted(rule) == _granted(covering):
            yield f"line {rule.line}: {rule.header} has no effect: {covering.header} in line {covering.line} grants the same"


def _granted(rule: Rule) -> tuple[Access, Access | None]:
    """Return the rule's access, and the access that it grants to intentions. The second is None except in service rules."""
    if rule.resource != SERVICE:
        return rule.access, None
    return rule.access, implied_intentions(rule.access) if rule.intentions is None else rule.intentions
