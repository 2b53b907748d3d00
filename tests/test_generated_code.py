"""The modules and type stubs that are compiled from `.proto` files."""

import subprocess
import sys
from pathlib import Path

from discovery.features.mesh.xds import requests
from tests.framework.paths import ROOT

SCRIPT = "scripts/support/compile_protos.py"


def test_generated_protobuf_code_is_current(tmp_path: Path) -> None:
    subprocess.run([sys.executable, ROOT / SCRIPT, tmp_path], check=True)
    files = [path.relative_to(tmp_path) for path in tmp_path.rglob("*.py*")]
    assert files
    assert not [file for file in files if (tmp_path / file).read_bytes() != (ROOT / "src" / file).read_bytes()], f"run {SCRIPT}"


def test_xds_requests_cannot_decode_to_many_objects() -> None:
    """These requests skip the scan of `wire/protobuf.py`."""
    for message in requests.Node.DESCRIPTOR.file.message_types_by_name.values():
        for field in message.fields:
            if field.message_type:
                assert not field.is_repeated
                assert not any(inner.message_type for inner in field.message_type.fields)
