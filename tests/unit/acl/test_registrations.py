"""Settings of proxies that need `mesh:write`.

tests/unit/server/access/test_decisions.py has the other rules for registrations.
"""

from typing import Any

import pytest

from discovery.acl.registrations import find_raw_settings


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        ({"envoy_a_json": "1", "Envoy-B-TPL": "2"}, {"envoyajson": "1", "envoybtpl": "2"}),
        ([{"a": ({"envoy_json": "1"},)}, {"b": [{"envoy_tpl": "2"}]}], {"envoyjson": "1", "envoytpl": "2"}),
        (
            [{"Name": "builtin/lua", "Arguments": {"a": 1}}, {"Name": "builtin/wasm"}],
            {"builtin/lua": {"a": 1}, "builtin/wasm": None},
        ),
        ({"Name": "builtin/lua", "Arguments": {}}, {"builtin/lua": None}),
        ({"envoy_a_json": "", "envoy_url": "1", "a_json": "1", "Name": "builtin/other", "Meta": {"envoy_json": "1"}}, {}),
    ],
)
def test_raw_settings_are_found_at_any_depth_and_in_any_spelling(document: Any, expected: dict[str, Any]) -> None:
    assert dict(find_raw_settings(document)) == expected
