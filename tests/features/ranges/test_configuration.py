"""Warnings about the block `ranges`."""

import pytest

from tests.unit.config.helpers import BASE, load_fragments


@pytest.mark.parametrize("is_server", [False, True])
def test_block_causes_a_warning_only_on_client_agents(is_server: bool) -> None:
    warnings = load_fragments(BASE, f"server = {str(is_server).lower()} ranges {{ processes = 1 }}").warnings
    assert any(text.startswith("ranges has no effect on a client agent") for text in warnings) != is_server
