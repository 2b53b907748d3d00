"""Rules of Consul before version 1.4, in which `key "a"` stands for all keys that begin with `a`."""

from collections.abc import Iterator

from discovery.syntax.hcl import Entry, Scalar, SyntaxFault, Table

from .permissions import UNNAMED
from .rules import InvalidRules, parse, quote
from .syntax import read

_PREFIX = "_prefix"


def translate(text: str) -> str:
    """Translate rules from before Consul 1.4 into the current rule language. Raises `InvalidRules`."""
    try:
        blocks = [block for entry in read(text).entries for block in _translate(entry)]
    except SyntaxFault as fault:
        raise InvalidRules(f"Failed to parse rules: {fault}") from None
    translated = "\n\n".join(blocks)
    parse(translated, strict=False)
    return translated


def _translate(entry: Entry) -> Iterator[str]:
    word = entry.key.lower()
    if isinstance(entry.node, Scalar):
        yield f"{word} = {quote(str(entry.node.value))}"
        return
    resource = word if word in UNNAMED or word.endswith(_PREFIX) else word + _PREFIX
    assert isinstance(entry.node, Table)
    for named in entry.node.entries:
        fields = named.node.entries if isinstance(named.node, Table) else ()
        lines = [f"  {field.key} = {quote(str(field.node.value))}\n" for field in fields if isinstance(field.node, Scalar)]
        yield f"{resource} {quote(named.key)} {{\n{''.join(lines)}}}"
