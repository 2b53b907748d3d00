"""Signatures of requests to AWS.

Source: AWS Identity and Access Management User Guide (Signature Version 4, "Create a signed request").
"""

import hashlib
import hmac
from collections.abc import Mapping
from datetime import datetime
from typing import Final
from urllib.parse import parse_qsl, quote, urlsplit

import msgspec

_ALGORITHM: Final = "AWS4-HMAC-SHA256"


class Credentials(msgspec.Struct, frozen=True, rename="pascal"):
    """Access key, with the field names of the metadata services. Only temporary keys have a session `token`."""

    access_key_id: str
    secret_access_key: str
    token: str = ""

    def __repr__(self) -> str:
        """Return a text without secrets."""
        return "Credentials(hidden)"


class Signer(msgspec.Struct, frozen=True):
    """Signer of the requests to one service in one region."""

    credentials: Credentials
    region: str
    service: str

    def sign(self, method: str, url: str, headers: Mapping[str, str], body: bytes, now: datetime) -> dict[str, str]:
        """Return `headers` together with those that authenticate the request. `now` is in UTC."""
        timestamp = now.strftime("%Y%m%dT%H%M%SZ")
        signed = {name.lower(): " ".join(value.split()) for name, value in headers.items()}
        signed |= {"host": urlsplit(url).netloc, "x-amz-date": timestamp}
        if self.credentials.token:
            signed["x-amz-security-token"] = self.credentials.token
        signed = dict(sorted(signed.items()))
        scope = f"{now:%Y%m%d}/{self.region}/{self.service}/aws4_request"
        key = f"AWS4{self.credentials.secret_access_key}".encode()
        for part in scope.split("/"):
            key = hmac.digest(key, part.encode(), "sha256")
        text = "\n".join((_ALGORITHM, timestamp, scope, _hash_canonical_request(method, url, signed, body)))
        authorization = (
            f"{_ALGORITHM} Credential={self.credentials.access_key_id}/{scope}, SignedHeaders={';'.join(signed)}, "
            f"Signature={hmac.digest(key, text.encode(), 'sha256').hex()}"
        )
        return signed | {"authorization": authorization}


def _hash_canonical_request(method: str, url: str, sorted_headers: Mapping[str, str], body: bytes) -> str:
    parts = urlsplit(url)
    query = sorted(
        (quote(name, safe=""), quote(value, safe="")) for name, value in parse_qsl(parts.query, keep_blank_values=True)
    )
    lines = (
        method,
        quote(parts.path or "/"),
        "&".join(f"{name}={value}" for name, value in query),
        "".join(f"{name}:{value}\n" for name, value in sorted_headers.items()),
        ";".join(sorted_headers),
        hashlib.sha256(body).hexdigest(),
    )
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()
