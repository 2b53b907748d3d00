"""Kinds of the errors that arrive without one."""

import pytest

from discovery.base.error_kinds import ErrorKind
from discovery.base.error_texts import find_kind, find_reset_index, read_kind

from .error_samples import ERROR_SAMPLES, ERROR_TEXTS

FORWARDING = (
    "",
    "rpc error making call: ",
    "rpc error making call: rpc error making call: ",
    "rpc error: code = Unknown desc = ",
)


def test_each_kind_that_can_arrive_as_text_has_a_sample() -> None:
    only_between_our_agents = {"method_not_batched", "malformed_batch", "send_alone", "unclean_key_denied"}
    assert {*ERROR_SAMPLES, *only_between_our_agents, "other"} == {kind.value for kind in ErrorKind}


@pytest.mark.parametrize("name", ERROR_SAMPLES)
def test_text_has_its_kind_after_any_forwarding(name: str) -> None:
    assert {find_kind(prefix + text) for prefix in FORWARDING for text in ERROR_SAMPLES[name]} == {ErrorKind(name)}


@pytest.mark.parametrize("form", ["Missing check '{}' registration", 'invalid session "{}"', "Invalid Behavior setting '{}'"])
def test_quoted_text_does_not_decide(form: str) -> None:
    assert {find_kind(prefix + form.format(text)) for prefix in FORWARDING for text in ERROR_TEXTS} == {ErrorKind.OTHER}


@pytest.mark.parametrize("text", ["No cluster leader", "Bad name: Permission denied", "Query not found"])
def test_error_of_client_is_neither_refusal_nor_outage(text: str) -> None:
    assert find_kind(text, 400) is ErrorKind.OTHER


@pytest.mark.parametrize("name", ["other", "kind_of_a_later_release"])
def test_text_does_not_decide_if_server_sends_a_kind(name: str) -> None:
    assert {read_kind(name, text) for text in ERROR_TEXTS} == {ErrorKind.OTHER}


def test_reset_index_is_read_only_from_refused_bootstrap() -> None:
    assert find_reset_index("Permission denied: rpc error making call: ACL bootstrap no longer allowed (reset index: 15)") == "15"
    assert find_reset_index('Permission denied: no access to "reset index: 15"') is None
