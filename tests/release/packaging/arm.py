"""Debian 12's Python for arm64, which runs under QEMU's user mode with the libraries of a release.

The kernel does not know the emulator. A script takes the place of the interpreter, so that child processes are emulated too.
"""

import shlex
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from tests.framework.namespaces import package_registries
from tests.framework.paths import ROOT

from .builds import require, require_debian
from .debian_root import run

_QEMU: Final = "qemu-aarch64"
_SUITE: Final = "bookworm"
_PYTHON_VERSION: Final = "3.11"
_PLATFORMS: Final = ("manylinux2014_aarch64", *(f"manylinux_2_{minor}_aarch64" for minor in range(17, 37)))
"""Tags of the wheels that suit the suite's glibc 2.36."""


def create_environment(folder: Path) -> Path:
    """Create a virtual environment with this tree and the libraries of all extras. Return the path of its interpreter."""
    require(_QEMU)
    _, mirror = require_debian()
    root, environment = folder / "root", folder / "venv"
    libraries = environment / f"lib/python{_PYTHON_VERSION}/site-packages"
    with package_registries(), ThreadPoolExecutor() as threads:
        system = threads.submit(_unpack_python, root, mirror)
        _install_wheels(libraries)
        system.result()
    (libraries / "discovery.pth").write_text(f"{ROOT / 'src'}\n")
    (environment / "pyvenv.cfg").write_text(f"home = {root}/usr/bin\n")
    python = environment / "bin/python"
    python.parent.mkdir()
    # Python derives `sys.executable` from the name that `-0` sets.
    command = [_QEMU, "-L", str(root), "-0", str(python), f"{root}/usr/bin/python{_PYTHON_VERSION}"]
    python.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    python.chmod(0o755)
    return python


def _unpack_python(root: Path, mirror: str) -> None:
    """Unpack the packages without their scripts, which only a registered emulator could run."""
    options = ["--mode=root", "--variant=extract", "--architectures=arm64", "--skip=check/qemu"]
    packages = f"--include=python{_PYTHON_VERSION},libstdc++6"
    run("unshare", "--mount", "mmdebstrap", *options, packages, _SUITE, root, f"deb {mirror} {_SUITE} main")
    # Bytecode is the same on all architectures, and the emulated Python compiles ten times slower.
    run(sys.executable, "-m", "compileall", "-q", root / f"usr/lib/python{_PYTHON_VERSION}")


def _install_wheels(libraries: Path) -> None:
    """Install what `scripts/release` does. This fails if a locked version has no wheel for arm64."""
    options = ["--only-binary=:all:", f"--python-version={_PYTHON_VERSION}", *(f"--platform={tag}" for tag in _PLATFORMS)]
    locks = [f"--requirement={ROOT}/requirements/{name}.lock" for name in ("cloud", "release")]
    run(sys.executable, "-m", "pip", "install", "--require-hashes", "--no-deps", f"--target={libraries}", *options, *locks)
