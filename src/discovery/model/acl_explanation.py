"""Explanation of an access decision, as servers return it to operators."""

from discovery.syntax.field_names import always, new_list, null

from .records import Record


class RuleOrigin(Record, frozen=True):
    """ACL rule with its origin: the policy or identity that contains it, and the role through which the token has it.

    `line` is the rule's line in the text of the policy. `reason` says why the rule did not decide, and is empty for the deciding
    rule.
    """

    rule: str = always(str)
    policy: str = always(str)
    role: str = ""
    line: int = 0
    reason: str = ""


class Explanation(Record, frozen=True):
    """Access decision, with the rule that made it.

    `decided_by` is that rule, or None if the default policy decided. For a denial, `grant` is a rule that would allow the
    request, if such a rule exists.
    """

    allow: bool = always(bool)
    summary: str = always(str)
    decided_by: RuleOrigin | None = always(null)
    overridden: list[RuleOrigin] | None = always(new_list)
    grant: str = ""
