"""Builder of the bundle, the directory that the Linux archive, both packages and the image contain. It needs only glibc.

    build.py WHEEL ARCHITECTURE DIRECTORY

ARCHITECTURE is x86_64 or aarch64, and may differ from this machine's. All files come from the wheel and from locked downloads:

    bin/discovery       the interpreter, whose `main` is replaced by that of launcher.c
    discovery, etcd     links to it
    lib/                shared libraries such as the launcher, the standard library and the Python distributions
    licenses/           for each conda package, its license texts and package.json, which lists its binaries
"""

import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Final

import interpreter
import lief
from elftools.elf.elffile import ELFFile
from interpreter import GLIBC_VERSION, PYTHON_VERSION

HERE: Final = Path(__file__).resolve().parent
PROJECT: Final = HERE.parents[1]
BINARY: Final = "bin/discovery"
LAUNCHER: Final = "liblauncher.so"
STANDARD_LIBRARY: Final = f"lib/python{PYTHON_VERSION}"
GLIBC_MINOR: Final = int(GLIBC_VERSION.removeprefix("2."))
GLIBC_VERSIONS: Final = {f"GLIBC_2.{minor}" for minor in range(GLIBC_MINOR + 1)}
GLIBC_LIBRARIES: Final = {"libc.so.6", "libdl.so.2", "libm.so.6", "libpthread.so.0", "librt.so.1", "libutil.so.1"}
UNUSED_MODULES: Final = (
    "__pycache__ config-* curses ensurepip idlelib pydoc_data site-packages test tkinter turtle* venv *.orig "
    "_ctypes_test.* _curses* _test* _tkinter.* _uuid.* _xx* readline.* xxlimited*"
)
AWS_SERVICES: Final = {"ec2", "ecs", "sso", "sso-oidc", "sts"}
"""Those that cloud join and its credentials need. botocore describes about 400."""


def copy_standard_library(package: Path, bundle: Path) -> None:
    shutil.copytree(package / STANDARD_LIBRARY, bundle / STANDARD_LIBRARY, ignore=shutil.ignore_patterns(*UNUSED_MODULES.split()))
    with (bundle / STANDARD_LIBRARY / "ssl.py").open("a") as module:
        module.write((HERE / "ssl_addition.txt").read_text())


def create_binary(packages: Path, architecture: str, bundle: Path) -> None:
    """Copy the interpreter, and make it load the launcher. Its RPATH names `lib`, and also applies to the wheels' binaries.

    Zig compiles the launcher. It has the headers of each glibc version and architecture, and uses none of this machine.
    """
    command = [sys.executable, "-m", "ziglang", "cc", "-target", f"{architecture}-linux-gnu.{GLIBC_VERSION}", "-std=c23", "-O2"]
    command += ["-s", "-shared", "-fPIC", f"-I{packages}/python/include/python{PYTHON_VERSION}", "-o", bundle / "lib" / LAUNCHER]
    caches = dict.fromkeys(("ZIG_GLOBAL_CACHE_DIR", "ZIG_LOCAL_CACHE_DIR"), os.fspath(packages.with_name("zig")))
    subprocess.run([*command, HERE / "launcher.c"], env=caches, check=True)
    (bundle / "bin").mkdir()
    binary = lief.parse(packages / f"python/bin/python{PYTHON_VERSION}")
    binary.add_library(LAUNCHER)
    binary.write(bundle / BINARY)
    (bundle / BINARY).chmod(0o755)


def install_distributions(wheel: Path, architecture: str, target: Path) -> None:
    tags = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(5, GLIBC_MINOR + 1))]
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-compile", "--no-deps"]
    pip += ["--only-binary=:all:", f"--python-version={PYTHON_VERSION}", *(f"--platform={tag}_{architecture}" for tag in tags)]
    for arguments in (["--require-hashes", f"--requirement={PROJECT}/requirements/bundle.lock"], [str(wheel)]):
        subprocess.run([*pip, f"--target={target}", *arguments], check=True)
        # These scripts name the interpreter of this machine.
        shutil.rmtree(target / "bin")
    next(target.glob("discovery_agent-*/direct_url.json")).unlink()
    for service in (target / "botocore/data").iterdir():
        if service.is_dir() and service.name not in AWS_SERVICES:
            shutil.rmtree(service)
    for pattern in ("*.c", "*.h", "*.pxd", "*.pxi", "*.pyx"):
        for file in list(target.rglob(pattern)):
            file.unlink()


def read_requirements(binary: Path) -> list[str]:
    """Return the names of the libraries that an ELF file needs, apart from those of glibc. Exits if it needs a newer glibc."""
    with binary.open("rb") as file:
        elf = ELFFile(file)
        for section in elf.iter_sections("SHT_GNU_verneed"):
            for version in (version.name for _, versions in section.iter_versions() for version in versions):
                if version.startswith("GLIBC_") and ".".join(version.split(".")[:2]) not in GLIBC_VERSIONS:
                    sys.exit(f"{binary} needs {version}, but a release must run on glibc {GLIBC_VERSION}. Lock an older build.")
        names = [tag.needed for section in elf.iter_sections("SHT_DYNAMIC") for tag in section.iter_tags("DT_NEEDED")]
    return [name for name in names if name not in GLIBC_LIBRARIES and not name.startswith("ld-linux-")]


def is_binary(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


def copy_libraries(packages: Path, bundle: Path) -> dict[Path, list[str]]:
    """Copy the libraries that the binaries need into `lib`, where the interpreter's RPATH finds them.

    Return the new files by the directory of their package. Exits if a binary needs anything else from the system.
    """
    copied = defaultdict(list, {packages / "python": [BINARY]})
    binaries = [path for path in bundle.rglob("*") if path.is_file() and is_binary(path)]
    # The list grows, because libraries need other libraries.
    for binary in binaries:
        for name in read_requirements(binary):
            if all(name != other.name for other in binaries):
                if not (source := next(packages.glob(f"*/lib/{name}"), None)):
                    sys.exit(f"{binary} needs {name}, which no locked package has. Add its package to {interpreter.__file__}.")
                binaries.append(shutil.copy(source, bundle / "lib" / name))
                copied[source.parents[1]].append(f"lib/{name}")
    return copied


def copy_licenses(package: Path, binaries: list[str], bundle: Path) -> None:
    (target := bundle / "licenses" / package.name).mkdir(parents=True)
    record = json.loads((package / "info/index.json").read_text())
    (target / "package.json").write_text(json.dumps(record | {"binaries": sorted(binaries)}, indent=2))
    for text in package.glob("*/licenses/**/*"):
        if text.is_file():
            shutil.copy(text, target)
    if "GPL-3.0" in record["license"]:
        shutil.copy(package.with_name("readline") / "info/licenses/COPYING", target)


def compile_modules(packages: Path, bundle: Path) -> None:
    """Write the bytecode, which is the same on all architectures. It stays valid when a copy changes the times of the files."""
    python = packages / f"python/bin/python{PYTHON_VERSION}"
    options = ["-q", "-j0", "--invalidation-mode=unchecked-hash", f"-s{bundle}"]
    libraries = ":".join(map(str, packages.glob("*/lib")))
    subprocess.run([python, "-I", "-m", "compileall", *options, bundle / "lib"], env={"LD_LIBRARY_PATH": libraries}, check=True)


def build(wheel: Path, architecture: str, bundle: Path, scratch: Path) -> None:
    for each in {architecture, platform.machine()}:
        interpreter.unpack(each, scratch / each)
    packages = scratch / architecture
    copy_standard_library(packages / "python", bundle)
    create_binary(packages, architecture, bundle)
    install_distributions(wheel, architecture, bundle / STANDARD_LIBRARY / "site-packages")
    for package, binaries in copy_libraries(packages, bundle).items():
        copy_licenses(package, binaries, bundle)
    compile_modules(scratch / platform.machine(), bundle)
    for name in ("discovery", "etcd"):
        (bundle / name).symlink_to(BINARY)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        build(Path(sys.argv[1]), sys.argv[2], Path(sys.argv[3]).resolve(), Path(temporary))
