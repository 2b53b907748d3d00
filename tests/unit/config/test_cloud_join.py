"""Cloud entries of `retry_join`. Source: Consul documentation (cloud auto-join)."""

from discovery.config.cloud_join import read_parameters

from .helpers import BASE, load_fragments, load_options


def test_values_may_be_quoted_or_empty() -> None:
    entry = r'provider = aws region= tag_key="a \"b\" \\" tag_value=c=d'
    assert read_parameters(entry) == {"provider": "aws", "tag_key": 'a "b" \\', "tag_value": "c=d"}


def test_unknown_parameters_are_ignored_with_warnings() -> None:
    entry = "provider=aws tag_key=a addr_type=private colour=red"
    loaded = load_fragments(BASE, f'retry_join = ["{entry}"]')
    assert [warning.split()[1] for warning in loaded.warnings] == ["addr_type", "colour"]
    assert read_parameters(*loaded.options.retry_join) == {"provider": "aws", "tag_key": "a"}


def test_cloud_entries_of_start_join_are_retried() -> None:
    options = load_options('start_join_wan = ["provider=k8s", "a"]')
    assert (options.start_join_wan, options.retry_join_wan) == (("a",), ("provider=k8s",))
