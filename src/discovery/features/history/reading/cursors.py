"""Cursors of pages. They are encrypted, because the ids of rows would tell a client how many rows are hidden from it."""

import base64
import hashlib

from cryptography.fernet import Fernet, InvalidToken


class Cursors:
    """Cursors of one table in the file with the id `secret`. They end with the name of the `agent`, which servers can read."""

    def __init__(self, secret: str, table: str, agent: str) -> None:
        self._cipher = Fernet(base64.urlsafe_b64encode(hashlib.sha256(f"{secret} {table}".encode()).digest()))
        self._agent = agent

    def encode(self, row_id: int) -> str:
        return f"{self._cipher.encrypt(row_id.to_bytes(8)).decode()}.{self._agent}"

    def decode(self, cursor: str) -> int | None:
        """Return the id of the last row that was examined, or None if the cursor is not from this table."""
        try:
            return int.from_bytes(self._cipher.decrypt(cursor.partition(".")[0].encode()))
        except InvalidToken:
            return None
