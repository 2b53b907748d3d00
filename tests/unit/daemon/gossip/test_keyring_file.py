"""Loading and saving the keyring file."""

import base64
import json
import stat
from pathlib import Path

import pytest

from discovery.daemon.gossip import keyring

FIRST, SECOND = b"1" * 32, b"2" * 16


def encoded(key: bytes) -> str:
    return base64.b64encode(key).decode()


def test_no_key_and_no_file_disable_encryption(tmp_path: Path) -> None:
    assert keyring.load(tmp_path / "serf" / "local.keyring", "") is None
    assert keyring.load(None, "") is None


def test_configured_key_is_stored_in_private_file(tmp_path: Path) -> None:
    file = tmp_path / "serf" / "local.keyring"
    assert keyring.load(file, encoded(FIRST)) == [FIRST]
    assert json.loads(file.read_text()) == [encoded(FIRST)]
    assert stat.S_IMODE(file.stat().st_mode) == 0o600


def test_keyring_file_overrides_configured_key(tmp_path: Path) -> None:
    file = tmp_path / "local.keyring"
    keyring.save(file, [SECOND, FIRST])
    assert keyring.load(file, encoded(FIRST)) == [SECOND, FIRST]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_keyring_file_is_read_as_people_save_it(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "local.keyring"
    file.write_text(json.dumps([encoded(FIRST) + "\n"]) + "\r\n", encoding)
    assert keyring.load(file, encoded(SECOND)) == [FIRST]


def test_ignored_configured_key_is_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = tmp_path / "local.keyring"
    keyring.save(file, [SECOND])
    keyring.load(file, encoded(SECOND))
    keyring.load(file, "")
    assert caplog.records == []
    keyring.load(file, encoded(FIRST), pool="WAN")
    (record,) = caplog.records
    assert record.getMessage() == "keyring doesn't include key provided with -encrypt, using keyring"
    shown = record.fields
    assert (shown["keyring"], shown["file"]) == ("WAN", file)
    assert encoded(FIRST) not in str(shown)


def test_configured_key_is_not_stored_without_keyring_file(tmp_path: Path) -> None:
    assert keyring.load(None, encoded(FIRST)) == [FIRST]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("content", ["{}", "[]", '["x"]', '["AAAA"]', "[1]", '"text"'])
def test_corrupt_keyring_file_is_named_in_error(tmp_path: Path, content: str) -> None:
    file = tmp_path / "local.keyring"
    file.write_text(content)
    with pytest.raises(keyring.KeyringError, match=str(file)):
        keyring.load(file, encoded(FIRST))
