"""Libraries of the optional features, and the command that installs them."""

import shlex
import sys
from importlib.util import find_spec
from typing import Final

LIBRARIES: Final = {
    "cloud": ("botocore>=1.45.15,<2", "kubernetes-asyncio>=37.3.0"),
    "etcd": ("bcrypt>=5.1.0",),
    "mesh": ("xds-protos>=1.86.1,<2",),
    "sql": ("duckdb>=2.0.1,<3", "sqlglot>=30.42.0,<31"),
    "vault": ("hvac>=2.4.0,<3", "requests>=2.34.2,<3"),
}
"""Requirements of each extra, as in pyproject.toml."""


def format_install_command(extra: str) -> str:
    """Return the shell command that installs the libraries of `extra` for the running interpreter.

    It names the libraries and not this project, because a registry may have an unrelated package of that name.
    """
    # The environments of `uv tool` have no pip, and the pip in PATH belongs to a different interpreter.
    pip = [sys.executable, "-m", "pip"] if find_spec("pip") else ["pip", "--python", sys.executable]
    return shlex.join([*pip, "install", *LIBRARIES[extra]])
