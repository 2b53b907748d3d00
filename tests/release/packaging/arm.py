"""The bundle for arm64, which runs on glibc 2.28 under QEMU's user mode.

The kernel does not know the emulator. A script takes the place of `sys.executable`, so that child processes are emulated too.
"""

import shlex
from pathlib import Path
from typing import Final

from tests.framework.namespaces import package_registries

from .builds import PACKAGING, install_oldest_glibc, require
from .debian_root import run

_QEMU: Final = "qemu-aarch64"


def build_emulated_bundle(build_python: Path, wheel: Path, directory: Path) -> Path:
    """Build the bundle as `scripts/release` does on an ARM machine, and return its path.

    Its `discovery` becomes a script that starts the emulator, and the script `python` runs the interpreter.
    """
    require(_QEMU)
    bundle = directory / "discovery"
    with package_registries():
        run(build_python, "-B", PACKAGING / "bundle/build.py", wheel, "aarch64", bundle)
    glibc = install_oldest_glibc(directory / "glibc", "aarch64")
    (bundle / "discovery").unlink()
    for name, options in (("discovery", []), ("python", ["-P"])):
        command = [_QEMU, "-L", str(glibc), str(bundle / "bin/discovery"), *options]
        (bundle / name).write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        (bundle / name).chmod(0o755)
    (next(bundle.glob("lib/*/site-packages")) / "emulated.pth").write_text(f"import sys; sys.executable = '{bundle}/python'\n")
    return bundle
