"""Checks before the migration of etcd that need no running member."""

import pytest

from discovery.features.etcd.urls import parse_url
from discovery.features.migration.from_etcd.plan import Member, Plan, _check_server
from tests.features.etcd.members.startup import load_command
from tests.framework.agents import fresh_address


@pytest.mark.parametrize(("scheme", "problems"), [("http", 0), ("https", 1)])
def test_member_with_another_peer_scheme_prevents_the_migration(scheme: str, problems: int) -> None:
    urls = (f"http://{fresh_address()}:2380", f"{scheme}://{fresh_address()}:2380")
    members = [Member(number, f"m{number}", parse_url(url), (), is_learner=False) for number, url in enumerate(urls)]
    plan = Plan(load_command(f"--listen-peer-urls={urls[0]}").options, 1, members, members[0], 8310)
    assert sum("give all peer URLs the scheme http" in each for each in _check_server(plan)) == problems
