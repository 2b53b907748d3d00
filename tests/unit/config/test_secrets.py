"""Which parts of a configuration are secret, and that messages about mistakes do not quote them."""

import re

import pytest

from discovery.config import schema
from discovery.config.definitions import SHAPES
from discovery.config.load import Sources, load
from discovery.config.sources.tree import ConfigError
from discovery.features import FEATURES
from discovery.model.settings.value_types import ValueType

from .helpers import BASE, MACHINE, load_fragments

MARK = "mArker123"
TEXTS = {ValueType.TEXT, ValueType.TEXTS, ValueType.MAP}


def test_every_option_that_is_named_like_a_secret_is_one() -> None:
    like_a_secret = re.compile(r"token|secret|password|^encrypt|credential|_key$")
    fields = {f"{shape}.{name}": kind for shape, found in SHAPES.items() for name, kind in found.items()}
    kinds = {path: key.value_type for path, key in schema.known_keys().items()} | fields
    named = {path for path, kind in kinds.items() if kind in TEXTS and like_a_secret.search(path)}
    assert named == {"auto_config.intro_token_file", "kubernetes_sync.token_file", "token_dirs"}, "give them the type SECRET"


@pytest.mark.parametrize(
    "text",
    [
        f"encrypt = {MARK}",
        f'encrypt = "{MARK}" "{MARK}"',
        f"encrypt = 12{MARK}",
        f'encrypt = "{MARK}"',
        f"acl {{ tokens {{\n default = {MARK}\n }} }}",
        f'service {{ name = "a" token = {MARK} }}',
        f'check {{ header {{ "X-Key" = [{MARK}] }} }}',
        f'retry_join = [provider="aws" secret_access_key={MARK}]',
        f'retry_join = "provider=aws secret_access_key={MARK}"',
        f'{{"encrypt": 12{MARK}}}',
        f'acl {{ tokens {{ default = "{MARK}" }} }} datacenter = "{MARK} {MARK}"',
    ],
)
def test_messages_about_errors_quote_no_secret(text: str) -> None:
    base = () if text.startswith("{") else (BASE,)
    with pytest.raises(ConfigError) as caught:
        load(FEATURES, Sources(fragments=(*base, text)), lambda: MACHINE)
    assert MARK not in str(caught.value)


@pytest.mark.parametrize("key", ["retry_join", "retry_join_wan", "start_join", "start_join_wan"])
@pytest.mark.parametrize(
    ("entry", "shown"),
    [
        (
            f"provider=aws region=eu access_key_id={MARK} secret_access_key={MARK}",
            "provider=aws region=eu access_key_id=hidden secret_access_key=hidden",
        ),
        (f'provider=os user_name={MARK} password=\\"{MARK} = {MARK}\\"', "provider=os user_name=hidden password=hidden"),
        (f"provder=aws secret={MARK}", "provder=hidden secret=hidden"),
        (f"provider=aws {MARK}", "hidden"),
        (f"provider=aws secret_access_key={{{{ {MARK} }}}}", "hidden"),
    ],
)
def test_cloud_credentials_are_hidden_in_warnings(key: str, entry: str, shown: str) -> None:
    found = load_fragments(BASE, "server = true", f'{key} = ["{entry}", "10.0.0.1"]')
    assert getattr(found.options, key) == ("10.0.0.1",)
    (warning,) = found.warnings
    assert warning.startswith(f'{key}: "{shown}" has no effect: ')
    assert MARK not in warning
