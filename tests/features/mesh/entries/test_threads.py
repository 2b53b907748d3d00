"""Servers validate entries in several threads."""

import subprocess
import sys

# In a process of its own, because only the first use of a type is at risk, and a failure is a segmentation fault.
_FIRST_USE = """
import sys, threading
from concurrent.futures import ThreadPoolExecutor
from discovery.features.mesh.entries.kinds import KINDS
from discovery.features.mesh.entries.rules import normalize_config_entry
from discovery.base.errors import InvalidRequest

sys.setswitchinterval(1e-6)
together = threading.Barrier(4)

def validate(kind):
    together.wait()
    normalize_config_entry(kind, "global", {field: None for field in KINDS[kind].__struct_encode_fields__[::-1]})

with ThreadPoolExecutor(4) as pool:
    for done in [pool.submit(validate, kind) for kind in KINDS for _ in range(4)]:
        assert isinstance(done.exception(), InvalidRequest | None), done.exception()
"""


def test_threads_validate_the_first_entries_of_a_kind_at_the_same_time() -> None:
    subprocess.run([sys.executable, "-c", _FIRST_USE], check=True)
