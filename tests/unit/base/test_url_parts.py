"""Credentials in URLs and commands are found by their position."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.redaction import hide_arguments, split_url, strip_url

SECRETS = st.text("aZ9%=&:+-._~!$@", min_size=1).map("S{}".format)


@given(st.sampled_from(["host", "host:80", "[::1]", "[::1]:80"]), st.sampled_from(["", "/", "/a/@me", "/a:b"]), SECRETS, SECRETS)
def test_stripped_url_has_only_scheme_host_and_path(host: str, path: str, user: str, query: str) -> None:
    for prefix in ("", f"{user}@"):
        for suffix in ("", f"?{query}", f"#{query}"):
            assert strip_url(f"https://{prefix}{host}{path}{suffix}") == f"https://{host}{path}"


@pytest.mark.parametrize("password", ["pa/ss", "pa?ss", "pa#ss", "x/ss"])
def test_password_that_makes_url_invalid_is_stripped(password: str) -> None:
    assert "ss" not in strip_url(f"http://user:{password}@host/path")


@given(st.text(":/?#@[]a1\n"))
def test_any_text_is_split_without_loss(text: str) -> None:
    parts = split_url(text)
    assert text in {f"{parts.scheme}{parts.user}{at}{parts.location}{parts.query}" for at in ("", "@")}


def test_only_the_program_of_a_command_remains() -> None:
    assert hide_arguments(["/bin/curl", "-u", "a:b"]) == ["/bin/curl", "hidden", "hidden"]
    assert hide_arguments(["curl -u a:b"]) == hide_arguments(["KEY=a"]) == ["hidden"]
