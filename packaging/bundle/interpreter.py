"""The interpreter of a release: conda-forge's Python and its libraries, which need only an old glibc.

Running this file prints a new interpreter.lock, with the newest builds. Each line has the SHA-256 and the path of a package.
The variable CONDA_CHANNEL names a mirror of conda-forge.
"""

import asyncio
import hashlib
import json
import os
import re
import sys
import urllib.request
from pathlib import Path
from typing import Final

import rattler
from rattler.package_streaming import extract

PYTHON_VERSION: Final = (Path(__file__).parents[2] / ".python-version").read_text().strip()
GLIBC_VERSION: Final = "2.28"
"""Oldest supported glibc, which is that of RHEL 8. packaging/linux/layout.sh reads it from this line."""
LOCK_FILE: Final = Path(__file__).with_name("interpreter.lock")

_CHANNEL: Final = rattler.Channel(os.environ.get("CONDA_CHANNEL") or "conda-forge")
_PLATFORMS: Final = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
_PACKAGES: Final = "bzip2 icu libexpat libffi libgcc liblzma libmpdec libsqlite libstdcxx libzlib openssl python readline zstd"
"""Only some builds of SQLite need ICU. readline provides only the text of the GPL, which the packages of GCC omit."""
_SYSTEM_PATHS: Final = {b"/ssl/certs": b"/etc/ssl/certs", b"/share/zoneinfo": b"/usr/share/zoneinfo"}
"""Replacements for paths below the build prefix."""
_PREFIX: Final = b"/usr/lib/discovery"
"""Replacement for the build prefix in all other paths. OpenSSL can load code from there, so only root must have write access."""


def unpack(architecture: str, directory: Path) -> None:
    """Download the locked packages, and unpack each one into a subdirectory with its name. Exits if a download fails."""
    directory.mkdir()
    for digest, path in map(str.split, LOCK_FILE.read_text().splitlines()):
        platform, _, name = path.partition("/")
        if platform == _PLATFORMS[architecture]:
            (archive := directory / name).write_bytes(_download(_CHANNEL.base_url + path, digest))
            extract(archive, package := directory / name.rsplit("-", 2)[0])
            archive.unlink()
            _relocate(package)


def _download(url: str, digest: str) -> bytes:
    try:
        with urllib.request.urlopen(url, timeout=60) as response:
            content: bytes = response.read()
    except OSError as error:
        sys.exit(f"Cannot download {url}: {error}. Check the network, or set CONDA_CHANNEL to the URL of a conda-forge mirror.")
    if (actual := hashlib.sha256(content).hexdigest()) != digest:
        sys.exit(f"{url} has the SHA-256 {actual}, expected {digest}. Try again, or use a different mirror.")
    return content


def _relocate(package: Path) -> None:
    """Replace the build prefix in the files that the package lists, as conda does when it installs them."""
    for entry in json.loads((package / "info/paths.json").read_text())["paths"]:
        if placeholder := entry.get("prefix_placeholder"):
            file, is_binary = package / entry["_path"], entry["file_mode"] == "binary"
            file.write_bytes(_replace_prefix(file.read_bytes(), placeholder.encode(), is_binary))


def _replace_prefix(content: bytes, placeholder: bytes, is_binary: bool) -> bytes:
    def replace(match: re.Match[bytes]) -> bytes:
        text = match[0]
        for suffix, path in _SYSTEM_PATHS.items():
            text = text.replace(placeholder + suffix, path)
        text = text.replace(placeholder, _PREFIX)
        # The offsets in a binary must not change, so a C string is padded to its original length.
        return text.ljust(len(match[0]), b"\0") if is_binary else text

    return re.sub(re.escape(placeholder) + rb"[^\0]*", replace, content)


async def _print_lock() -> None:
    system = [
        rattler.GenericVirtualPackage(rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0"))
        for name, version in (("__glibc", GLIBC_VERSION), ("__unix", "0"))
    ]
    for platform in _PLATFORMS.values():
        # RE2 and DuckDB need the C++ library.
        wanted = [f"python {PYTHON_VERSION}.*", "libstdcxx", "readline"]
        records = await rattler.solve([_CHANNEL], wanted, platforms=[platform, "noarch"], virtual_packages=system)
        for record in sorted(records, key=lambda record: record.file_name):
            if record.name.normalized in _PACKAGES.split():
                print(f"{record.sha256.hex()}  {platform}/{record.file_name}")


if __name__ == "__main__":
    asyncio.run(_print_lock())
