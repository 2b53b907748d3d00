"""Tests that observe the effect of a setting, and a check that each of them depends on its setting.

A test has the mark `effect_of("dns_config.node_ttl")` if it gives a whole agent another value than the default, and observes
the effect where a user would see it. The mark can also be on one `pytest.param`. Fields of registrations and of config entries
have their kind before a slash, as in `check/Timeout`. `test_effects.py` fails if a setting has no such test.

A mark alone proves nothing. So `python -m tests.framework.plugins.effects KEY...` runs the tests of each key with a copy of the
source that ignores the key, and expects one of them to fail. `--random N` draws the keys.
"""

import argparse
import importlib
import os
import random
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final

import pytest

from discovery.config.schema import DEPRECATED_KEYS, Effect, known_keys
from tests.framework.paths import ROOT

_MERGING_LINE: Final = "    settings = replace_deprecated_keys(merged)\n"
"""Line of `config/load.py` after which all sources are merged, and each key has its current name."""
_ADJUSTING_LINE: Final = "        settings = settings | adjust(settings)\n"
"""Line after which features have added the settings that follow from their files."""


def list_applied_keys() -> list[str]:
    """Return the paths of the configuration keys that claim an effect, without their deprecated names."""
    return [path for path, key in known_keys().items() if key.effect is Effect.APPLIED and path not in DEPRECATED_KEYS]


@cache
def find_marked_tests() -> Mapping[str, list[str]]:
    """Return the tests with the mark `effect_of` by setting, such as `{"domain": ["tests/unit/dns/test_x.py::test_y"]}`."""
    found: dict[str, list[str]] = {}
    for path in sorted((ROOT / "tests").rglob("test_*.py")):
        if "effect_of" not in path.read_text():
            continue
        file = path.relative_to(ROOT)
        for name, test in vars(importlib.import_module(".".join(file.with_suffix("").parts))).items():
            if name.startswith("test_"):
                for setting in set(_list_settings(getattr(test, "pytestmark", ()))):
                    found.setdefault(setting, []).append(f"{file}::{name}")
    return found


def _list_settings(marks: Iterable[Any]) -> Iterator[str]:
    for mark in marks:
        if mark.name == "effect_of":
            yield from mark.args
        elif mark.name == "parametrize":
            for case in mark.args[1]:
                yield from _list_settings(getattr(case, "marks", ()))


def _is_key_noticed(source: Path, key: str) -> bool:
    """Return whether a test of `key` fails if the copy of the source in the directory `source` ignores the key."""
    text = (ROOT / "src/discovery/config/load.py").read_text()
    changed = source / "discovery/config/load.py"
    for line in (_MERGING_LINE, _ADJUSTING_LINE):
        assert line in text, "config/load.py has changed. Adapt the lines at the top of this file."
        text = text.replace(line, f"{line}    settings.pop({key!r}, None)\n")
    changed.write_text(text)
    # Python would take the compiled module of the previous key if the size and the second are the same.
    for compiled in changed.parent.glob("__pycache__/load.*"):
        compiled.unlink()
    options = ["-qx", "--tb=line", "-p", "no:cacheprovider", "-o", f"pythonpath={source} .", "--effect-of", key]
    command = [sys.executable, "-m", "pytest", *options, *find_marked_tests()[key]]
    environment = os.environ | {"PYTHONPATH": str(source), "PYTHONHASHSEED": "0"}
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED), result.stdout + result.stderr
    # The last line counts the results. The one before it names the test that has failed.
    print(f"{key}: {result.stdout.splitlines()[-3 if result.returncode else -1]}", flush=True)
    return result.returncode == pytest.ExitCode.TESTS_FAILED


def main() -> int:
    parser = argparse.ArgumentParser(description="Ignore each key in a copy of the source, and expect a test of it to fail.")
    parser.add_argument("keys", nargs="*", metavar="KEY")
    parser.add_argument("--random", type=int, default=0, metavar="N", help="also draw N keys")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    arguments = parser.parse_args()
    keys = [*arguments.keys, *random.Random(arguments.seed).sample(list_applied_keys(), arguments.random)]
    if unmarked := [key for key in keys if key not in find_marked_tests()]:
        parser.error(f"no test has the mark effect_of for {', '.join(unmarked)}")
    with tempfile.TemporaryDirectory() as directory:
        source = shutil.copytree(ROOT / "src", Path(directory) / "src")
        unnoticed = [key for key in keys if not _is_key_noticed(source, key)]
    print(f"Seed {arguments.seed}. The tests noticed {len(keys) - len(unnoticed)} of {len(keys)} ignored keys.")
    for key in unnoticed:
        print(f"The tests of {key} pass although it is ignored.")
    return 1 if unnoticed else 0


if __name__ == "__main__":
    sys.exit(main())
