"""Warnings about rules that are valid, but probably not what their author intended."""

from collections.abc import Iterator, Sequence

from .permissions import UNNAMED
from .rules import Match, Rule, find_overridden_patterns, parse


def find_warnings(text: str) -> list[str]:
    """Return the warnings about the text of a policy. Each begins with its line number. Raises `InvalidRules`.

    Unknown resources and fields are left out, because the agent reports them in its response.
    """
    parsed = parse(text)
    return [*parsed.warnings, *_find_redundant(parsed.rules)]


def _find_redundant(rules: Sequence[Rule]) -> Iterator[str]:
    """Yield a warning for each rule that a prefix rule overrides, or for which the closest prefix rule grants the same access.

    The second kind of rule still matters if a token has another policy with a rule that is more specific than that prefix.
    """
    for rule, prefix in find_overridden_patterns(rules):
        yield f"line {rule.line}: {rule.header} has no effect: {prefix.header} in line {prefix.line} overrides it"
    named = [rule for rule in rules if rule.resource not in UNNAMED and rule.match is not Match.PATTERN]
    prefixes = {(rule.resource, rule.name): rule for rule in named if rule.match is Match.PREFIX}
    lengths = sorted({len(name) for _, name in prefixes}, reverse=True)
    for rule in named:
        longest = len(rule.name) - (rule.match is Match.PREFIX)
        shorter = (prefixes.get((rule.resource, rule.name[:length])) for length in lengths if length <= longest)
        covering = next((prefix for prefix in shorter if prefix is not None), None)
        if covering is not None and (rule.access, rule.intention_access) == (covering.access, covering.intention_access):
            reason = f"{covering.header} in line {covering.line} grants the same"
            yield f"line {rule.line}: {rule.header} has no effect in this policy: {reason}"
