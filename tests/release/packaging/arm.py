"""The bundle for arm64, which runs on glibc 2.28 under QEMU's user mode.

The kernel does not know the emulator. A script takes the place of the interpreter, so that child processes are emulated too.
"""

import shlex
from pathlib import Path
from typing import Final

from tests.framework.namespaces import package_registries

from .builds import PACKAGING, install_oldest_glibc, require
from .debian_root import run

_QEMU: Final = "qemu-aarch64"


def build_emulated_bundle(build_python: Path, wheel: Path, directory: Path) -> Path:
    """Build the bundle as `scripts/release` does on an ARM machine, and return its path."""
    require(_QEMU)
    bundle = directory / "discovery"
    with package_registries():
        run(build_python, "-B", PACKAGING / "bundle/build.py", wheel, "aarch64", bundle)
    glibc = install_oldest_glibc(directory / "glibc", "aarch64")
    python = bundle / "libexec/discovery"
    # Python derives `sys.executable` from the name that `-0` sets.
    command = [_QEMU, "-L", str(glibc), "-0", str(python), str(python.rename(python.with_name("emulated")))]
    python.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    python.chmod(0o755)
    return bundle
