"""The CAs that `connect envoy` puts into its bootstrap for the gRPC port."""

import json
from pathlib import Path
from unittest import mock

import pytest

from discovery.cli.errors import CommandError
from discovery.features.mesh.commands.connect_envoy import _build_agent_tls
from tests.framework.certificates import Ca


def build(**flags: object) -> str:
    args = mock.Mock(text=lambda name: str(flags.get(name.removeprefix("grpc-ca-"), "")))
    return json.dumps(_build_agent_tls(args, mock.Mock(), "https://127.0.0.1:8503"))


@pytest.mark.parametrize("flag", ["file", "path"])
def test_text_around_certificates_is_left_out(tmp_path: Path, flag: str) -> None:
    ca = Ca(tmp_path)
    saved = tmp_path / "cas" / "saved.crt"
    saved.parent.mkdir()
    saved.write_text(Path(ca.file).read_text() + "# Société CA\n", encoding="utf-8-sig", newline="\r\n")
    assert build(**{flag: saved if flag == "file" else saved.parent}) == build(file=ca.file)


def test_directory_is_ignored_beside_a_file(tmp_path: Path) -> None:
    ca, _ = Ca(tmp_path), Ca(tmp_path, "other")
    assert build(file=ca.file, path=tmp_path) == build(file=ca.file)


@pytest.mark.parametrize("flag", ["file", "path"])
@pytest.mark.parametrize(("length", "reason"), [(5, "holds no certificate in PEM"), (200, "is damaged or incomplete")])
def test_unusable_cas_are_named(tmp_path: Path, flag: str, length: int, reason: str) -> None:
    cut = tmp_path / "cas" / "cut.pem"
    cut.parent.mkdir()
    cut.write_text(Path(Ca(tmp_path).file).read_text()[:length])
    with pytest.raises((CommandError, OSError), match=reason) as raised:
        build(**{flag: cut if flag == "file" else cut.parent})
    assert str(cut.parent) in str(getattr(raised.value, "filename", raised.value))
