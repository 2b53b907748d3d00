"""Configuration files in HCL.

- Invalid files raise `ConfigError`.
- Writing the values of a valid file as HCL and parsing them again returns the same values.
"""

import math

from discovery.config.sources.read import parse_hcl
from discovery.config.sources.tree import ConfigError, to_python
from discovery.syntax.hcl import Array, Node, Scalar, Table
from tests.robustness.fuzz.target import Target

_ESCAPES = {ord(character): f"\\U{ord(character):08x}" for character in '"\\${}'} | {
    code: f"\\U{code:08x}" for code in (*range(32), 127, 0x85, 0x2028, 0x2029)
}


def _check(data: bytes) -> None:
    text = data.decode(errors="replace")
    try:
        table = parse_hcl("test.hcl", text)
    except ConfigError:
        return
    written = _format_entries(table)
    assert to_python(parse_hcl("written.hcl", written)) == to_python(table)


def _format_entries(table: Table) -> str:
    return "".join(f"{_format_text(entry.key)} = {_format(entry.node)}\n" for entry in table.entries)


def _format(node: Node) -> str:
    if isinstance(node, Table):
        return "{\n" + _format_entries(node) + "}"
    if isinstance(node, Array):
        return "[" + ", ".join(map(_format, node.nodes)) + "]"
    return _format_scalar(node)


def _format_scalar(scalar: Scalar) -> str:
    value = scalar.value
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str):
        return _format_text(value)
    assert not isinstance(value, float) or math.isfinite(value), "a number is not finite"
    return repr(value)


def _format_text(text: str) -> str:
    return f'"{text.translate(_ESCAPES)}"'


TARGET = Target(
    _check,
    {
        "server": b'server = true\nretry_join = ["10.0.0.1", "x",]\nports { http = -1 }\n# comment\n',
        "service": b'service "web" { port = 0x1F90, tags = [], meta = { a = "${b "c"}" } }\n/* text */ "a b" = 1.5e3\n',
        "text": b'a = <<-EOF\n  one\n  two\n  EOF\nb = "\\u00e4\\x41\\101\\n"\nc = 017\n',
    },
    (b"<<EOF\n", b"\nEOF\n", b"${", b"/*", b"*/", b" = ", b"true", b"0x", b"\\U0010ffff", b"1e999"),
    max_bytes=1024,
)
