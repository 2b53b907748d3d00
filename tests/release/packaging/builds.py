"""The build of a release, and the systems that it is installed in."""

import os
import platform
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.framework.namespaces import package_registries
from tests.framework.paths import ROOT

from .debian_root import bootstrap, find_mirror, run

PACKAGING = ROOT / "packaging"
PROGRAM = Path(sys.executable).with_name("discovery")
OLDEST_GLIBC = "2.28"
IMAGE_REPOSITORY = "registry.example/team/discovery"


def require(*programs: str) -> None:
    for program in programs:
        if not shutil.which(program):
            pytest.skip(f"{program} is not installed")


def prepare_targets(build: Path, suite: str, mirror: str) -> None:
    """Create a Debian system in `root`, and one that also has rpm in `installers`."""
    bootstrap(build / "root", suite, mirror)
    bootstrap(build / "installers", suite, mirror, "rpm")


def require_debian() -> tuple[str, str]:
    """Return the suite and the mirror for `bootstrap`, or skip the test if this machine cannot create a Debian system."""
    require("mmdebstrap", "unshare")
    if os.getuid() != 0 or subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
        pytest.skip("mmdebstrap needs root and mount namespaces")
    suite = platform.freedesktop_os_release().get("VERSION_CODENAME", "stable")
    return suite, find_mirror(suite) or pytest.skip("apt has no Debian mirror")


def build_release(directory: Path) -> None:
    """Put the release into `dist`, next to the results of `prepare_targets`."""
    require("helm", "rpmbuild")
    suite, mirror = require_debian()
    with package_registries(), ThreadPoolExecutor() as threads:
        targets = threads.submit(prepare_targets, directory, suite, mirror)
        run("env", f"IMAGE_REPOSITORY={IMAGE_REPOSITORY}", ROOT / "scripts/release", directory / "dist")
        targets.result()


def create_build_tools(directory: Path) -> Path:
    """Create a virtual environment with the tools of `scripts/release`, and return its interpreter."""
    run(sys.executable, "-m", "venv", directory)
    with package_registries():
        run(directory / "bin/pip", "install", "--require-hashes", "--no-deps", f"--requirement={ROOT}/requirements/release.lock")
    return directory / "bin/python"


def install_oldest_glibc(prefix: Path, architecture: str, *programs: str) -> Path:
    """Install these programs from conda-forge into `prefix`. Return a directory in it with glibc 2.28 and no other library."""
    require("micromamba")
    sysroot = {"x86_64": "sysroot_linux-64", "aarch64": "sysroot_linux-aarch64"}[architecture]
    options = ["--quiet", "--yes", "--override-channels", "--channel=conda-forge", f"--prefix={prefix}"]
    with package_registries():
        run("micromamba", "create", *options, f"{sysroot}={OLDEST_GLIBC}", *programs)
    return prefix / f"{architecture}-conda-linux-gnu/sysroot"
