"""The steps of docs/operations/upgrade.md, with Debian packages on three servers and a client agent."""

import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from discovery import __version__
from tests.framework.installed_programs import needs
from tests.framework.paths import ROOT

from .machines import run_on_machines
from .pages import DOCS, needs_namespaces, read_scenario, read_sections
from .steps import read_setup

pytestmark = [pytest.mark.long, needs_namespaces, needs("dpkg-deb")]

PAGE = DOCS / "operations/upgrade.md"
NEXT_VERSION = "99.0.0"
"""The upgrade installs the same code under this number. `tests/compatibility/upgrade` tests upgrades from earlier releases."""
LAUNCHER = f"""#!/bin/sh
PYTHONPATH=$(dirname "$(readlink -f "$0")")/modules exec {shlex.quote(sys.executable)} -m discovery "$@"
"""
"""Replacement for the bundle, which takes a minute to build. `tests/release/packaging` runs the real one."""


def build_package(version: str, source: Path, output: Path) -> None:
    """Build a Debian package of the current code that reports `version`."""
    code = shutil.copytree(ROOT / "src/discovery", source / "modules/discovery", ignore=shutil.ignore_patterns("__pycache__"))
    module = code / "__init__.py"
    module.write_text(module.read_text().replace(f'"{__version__}"', f'"{version}"'))
    for name in ("LICENSE", "packaging/discovery.service"):
        shutil.copy(ROOT / name, source)
    (source / "discovery").write_text(LAUNCHER)
    (source / "discovery").chmod(0o755)
    output.mkdir(parents=True, exist_ok=True)
    subprocess.run([ROOT / "packaging/debian/build-package", source, version, output], check=True)


@pytest.mark.timeout(700)
def test_rolling_upgrade_and_rollback_keep_the_data(tmp_path: Path) -> None:
    build_package(__version__, tmp_path / "current", tmp_path / "work/current")
    build_package(NEXT_VERSION, tmp_path / "next", tmp_path / "work")
    versions = f"current_version={__version__} next_version={NEXT_VERSION}\n"
    commands = versions + read_setup(read_scenario(PAGE)) + "".join(read_sections(PAGE).values())
    run_on_machines(commands, tmp_path, host=None, timeout_seconds=600)
