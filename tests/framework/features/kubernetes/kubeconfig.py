"""Kubeconfig files for fake API servers."""

from pathlib import Path
from typing import Any

import yaml


def write_kubeconfig(directory: Path, port: int, user: dict[str, Any], cluster: dict[str, Any]) -> str:
    cluster = {"server": f"https://127.0.0.1:{port}/", "certificate-authority": "ca.crt"} | cluster
    document = {
        "current-context": "used",
        "contexts": [{"name": "unused", "context": {}}, {"name": "used", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [{"name": "c", "cluster": cluster}],
        "users": [{"name": "u", "user": user}],
    }
    (directory / "config").write_text(yaml.safe_dump(document))
    return str(directory / "config")
