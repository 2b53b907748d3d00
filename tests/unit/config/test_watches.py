"""Errors in the definitions of watches."""

import pytest

from discovery.config.load import Sources, load
from discovery.config.sources.tree import ConfigError
from discovery.features import FEATURES

HTTP = 'type = "nodes" handler_type = "http" '


@pytest.mark.parametrize(
    ("block", "message"),
    [
        ('args = ["a"]', "Watch type must be specified"),
        ('type = "bogus"', "Unsupported watch type: bogus"),
        ('type = "key"', "Must specify a single key to watch"),
        ('type = "key" key = 1', "Expected `str`.*key"),
        ('type = "nodes" key = "a" other = 1', r"Invalid parameters: \[key other\]"),
        ('type = "nodes" args = []', "Must define a watch handler"),
        ('type = "nodes" args = ["a"] handler = "b"', "Only one watch handler allowed"),
        ('type = "nodes" handler_type = "mail"', "Handler type 'mail' not recognized"),
        (HTTP, "requires 'http_handler_config'"),
        (HTTP + 'http_handler_config = [{ path = "/a" }]', "must be a URL"),
        (HTTP + 'http_handler_config { path = "http://a" timeout = "soon" header { a = ["b"] } }', "invalid duration"),
    ],
)
def test_invalid_watch_is_refused(block: str, message: str) -> None:
    with pytest.raises(ConfigError, match=rf"watches\[0\]: .*{message}"):
        load(FEATURES, Sources(dev=True, fragments=(f"watches {{ {block} }}",)))
