"""The block `history`."""

import pytest

from discovery.config.load import Sources, load
from discovery.config.sources.tree import ConfigError
from discovery.features import FEATURES

BASE = 'data_dir = "/data" bind_addr = "127.0.0.1" '


def test_retention_may_be_given_in_days() -> None:
    sources = Sources(fragments=(BASE + 'history { retention = "30d12h" }',))
    assert load(FEATURES, sources).options.history.retention == 30.5 * 86_400


@pytest.mark.parametrize(("text", "expected"), [("", ("",)), ("kv_prefixes = []", ()), ('kv_prefixes = ["a/"]', ("a/",))])
def test_development_mode_records_all_keys_by_default(text: str, expected: tuple[str, ...]) -> None:
    sources = Sources(dev=True, fragments=(f"history {{ {text} }}",))
    assert load(FEATURES, sources).options.history.kv_prefixes == expected


@pytest.mark.parametrize("setting", ['retention = "1ms"', "max_rows = 0", "max_bytes = 1000", 'kv_prefixes = ["/config"]'])
def test_unusable_value_is_refused(setting: str) -> None:
    with pytest.raises(ConfigError, match=f"history.{setting.split()[0]} "):
        load(FEATURES, Sources(fragments=(f"{BASE} history {{ {setting} }}",)))


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ('history { kv_prefixes = ["a"] }', "history has no effect without history.retention"),
        ('server = true acl { tokens { history = "t" } }', "acl.tokens.history has no effect on a server"),
    ],
)
def test_setting_without_effect_causes_a_warning(text: str, warning: str) -> None:
    assert any(warning in each for each in load(FEATURES, Sources(fragments=(BASE + text,))).warnings)
