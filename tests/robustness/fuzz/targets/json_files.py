"""Configuration files in JSON. The second implementation is the standard library's.

- Invalid files raise `ConfigError`.
- Valid files have the same values as in the standard library, without lone surrogates.
- All positions are within the text.
"""

import json

from discovery.config.sources import json_text
from discovery.config.sources.repeated_keys import drop_replaced_values
from discovery.config.sources.tree import ConfigError, Document, to_python
from discovery.syntax.go_text import clean_text
from discovery.syntax.hcl import Array, Node, Table
from tests.robustness.fuzz.target import Target


def _check(data: bytes) -> None:
    text = data.decode(errors="surrogateescape" if data[:1] == b"\xff" else "replace")
    try:
        table = drop_replaced_values(Document("test.json", text, json_text.parse("test.json", text)), is_json=True).root
    except ConfigError:
        return
    assert to_python(table) == _clean(json.loads(text))
    _check_positions(table, len(text))


def _clean(value: object) -> object:
    if isinstance(value, str):
        return clean_text(value)
    if isinstance(value, list):
        return [_clean(item) for item in value]
    if isinstance(value, dict):
        return {clean_text(key): _clean(item) for key, item in value.items()}
    return value


def _check_positions(node: Node, size: int) -> None:
    assert 0 <= node.offset < size
    if isinstance(node, Array):
        for item in node.nodes:
            _check_positions(item, size)
    elif isinstance(node, Table):
        for entry in node.entries:
            assert node.offset < entry.offset < entry.node.offset
            _check_positions(entry.node, size)


TARGET = Target(
    _check,
    {
        "server": b'{"server": true, "bootstrap_expect": 3, "retry_join": ["10.0.0.1"], "ports": {"http": -1, "x": null}}',
        "numbers and escapes": b'{"a": [1.5e3, -0, 12345678901234567890], "b\\u00e4": "\\ud83d\\ude00 \\ud800 \\n"}',
    },
    (b"\\u", b'":', b"null", b"true", b"1e999", b"NaN"),
)
