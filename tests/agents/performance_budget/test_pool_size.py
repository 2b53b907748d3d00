"""Idle agents seldom list all members of their gossip pool, which takes milliseconds if there are thousands."""

import sys
from collections import Counter

from discovery.gossip.member_table import MemberTable
from tests.framework.agents import Cluster, running
from tests.framework.virtual.agents import run_virtual_agents

SETTINGS = '-hcl=callers { enabled = true } telemetry { prometheus_retention_time = "60s" }'
MINUTES = 3
_LISTING = ("list_all", "members")


def test_idle_agents_list_all_members_at_most_a_few_times_a_minute(tmp_path, monkeypatch):
    def list_all(table, role=None):
        frame = sys._getframe(1)
        while frame.f_code.co_name in _LISTING and "known_servers" not in frame.f_code.co_filename:
            frame = frame.f_back
        callers[frame.f_code.co_qualname] += role is None
        return original(table, role)

    original, callers = MemberTable.list_all, Counter()
    with run_virtual_agents(0) as back_end, running(Cluster(tmp_path, 3, clients=1, flags=[SETTINGS])) as cluster:
        cluster.leader()
        back_end.sleep(60)
        monkeypatch.setattr(MemberTable, "list_all", list_all)
        back_end.sleep(60 * MINUTES)
        # Each server looks for agents that report no callers four times a minute, and the leader reconciles the catalog.
        assert 0 < callers.total() <= (3 * 4 + 2) * MINUTES, +callers
