"""Parsers that are built on first use, in a new process."""

import subprocess
import sys

from tests.framework.paths import SOURCE

SCRIPT = """
import asyncio, sys, threading
import lark

builders = []

class CountedLark(lark.Lark):
    def __init__(self, *args, **options):
        builders.append(threading.current_thread())
        super().__init__(*args, **options)

lark.Lark = CountedLark
from discovery.acl import syntax as policies
from discovery.model.records import Node
from discovery.syntax.filters.syntax import parse_filter
from discovery.tasks.filtering import apply_filter

async def main():
    nodes = [Node(node="a"), Node(node="b")]
    requests = [apply_filter("Node == a", Node, nodes) for _ in range(16)]
    # Config entries and policies are parsed in threads.
    entries = [asyncio.to_thread(parse_filter, "Node == a") for _ in range(16)]
    rules = [asyncio.to_thread(policies.read, 'key "a" { policy = "read" }') for _ in range(16)]
    results = await asyncio.gather(*requests, *entries, *rules)
    assert results[:16] == [nodes[:1]] * 16
    assert results[16:] == [parse_filter("Node == a")] * 16 + [policies.read('key "a" { policy = "read" }')] * 16

sys.setswitchinterval(1e-5)
asyncio.run(main())
assert len(builders) == 1 and builders != [threading.main_thread()], builders
"""


def test_simultaneous_first_filters_share_one_parser() -> None:
    result = subprocess.run([sys.executable, "-c", SCRIPT], cwd=SOURCE.parent, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
