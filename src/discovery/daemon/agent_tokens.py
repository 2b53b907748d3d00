"""Tokens that the agent uses itself: from the configuration, and set over the API.

With `acl.enable_token_persistence`, tokens that were set over the API are stored in the data directory, in Consul's format. Then
they have precedence over the configuration, also after a reload or a restart, until the configured token changes: the later
change wins. Otherwise a reload uses those of the configuration.

To notice such a change, the file also has a digest of the configured token that each stored one replaces. Consul and earlier
releases ignore these keys. A stored token without a digest replaces the token that is configured when it is first read.
"""

import hashlib
import hmac
import logging
from functools import cached_property
from pathlib import Path
from typing import Final

import msgspec

from discovery.acl.authorizer_cache import AuthorizerCache
from discovery.acl.identities import agent_recovery_rules
from discovery.acl.identity import Identity
from discovery.acl.resolver import Identities
from discovery.acl.settings import TokenSlots
from discovery.base.errors import NotFound, NotStored
from discovery.storage.pending_files import PendingFiles
from discovery.syntax.user_files import InvalidFile, decode_json
from discovery.telemetry import fields

_log = logging.getLogger(__name__)

FILE_NAME: Final = "acl-tokens.json"
_SLOTS: Final = {
    "default": "default",
    "acl_token": "default",
    "agent": "agent",
    "acl_agent_token": "agent",
    "agent_recovery": "agent_recovery",
    "agent_master": "agent_recovery",
    "acl_agent_master_token": "agent_recovery",
    "replication": "replication",
    "acl_replication_token": "replication",
    "config_file_service_registration": "config_file_service_registration",
    "dns": "dns",
    "history": "history",
}
"""Field of `TokenSlots` for each token name that the API or the file may use, including the names of older releases."""
_STORED_NAMES: Final = {"agent_recovery": "agent_master"}
"""Name under which the file stores a token, for each field of `TokenSlots` that has a different name there."""
_REPLACED_SUFFIX: Final = "_replaces_sha256"
"""End of the file's key for the digest of a configured token. The key begins with the field of `TokenSlots`."""


class AgentTokens:
    """Owner of the tokens in `slots`. `directory` is the data directory, or None if tokens are not stored."""

    def __init__(self, configured: TokenSlots, directory: Path | None) -> None:
        """Read the stored tokens. Raises `OSError` and `ValueError`."""
        self.slots = TokenSlots()
        self._file = None if directory is None else directory / FILE_NAME
        self._set, self._replaced = ({}, {}) if self._file is None else _read(self._file)
        self._pending = PendingFiles("agent tokens")
        self.configure(configured)

    def secrets(self) -> frozenset[str]:
        """Return the tokens that were set over the API."""
        return frozenset(self._set.values())

    def list_set_slots(self) -> list[str]:
        """Return the fields of `slots` whose current token was set over the API."""
        return [name for name, secret in self._set.items() if secret and getattr(self.slots, name) == secret]

    def configure(self, configured: TokenSlots) -> None:
        """Apply the tokens of the configuration.

        If a token was also set over the API, that token wins with `acl.enable_token_persistence`, unless the configured one has
        changed since. Without persistence, it is used only if the configured token is empty.
        """
        self._configured = configured
        if self._file is not None:
            self._drop_outdated()
        for name in configured.__struct_fields__:
            secret = getattr(configured, name)
            stored = self._set.get(name, "")
            if self._file is not None and stored and secret not in ("", stored):
                _log.warning(
                    "configured token is not used, because another one was set over the API",
                    extra=fields(option=f"acl.tokens.{name}", file=self._file),
                )
            setattr(self.slots, name, (stored or secret) if self._file is not None else (secret or stored))

    def set(self, slot: str, secret: str) -> None:
        """Replace the token named `slot`, and start to store it. Raises `NotFound` for an unknown name."""
        name = _SLOTS.get(slot)
        if name is None:
            raise NotFound(f'Token "{slot}" is unknown')
        self._set = {key: value for key, value in {**self._set, name: secret}.items() if value}
        self._replaced[name] = _digest(getattr(self._configured, name))
        self._store()
        setattr(self.slots, name, secret)
        _log.info("token of the agent changed", extra=fields(slot=name))

    def _drop_outdated(self) -> None:
        """Forget each stored token whose configured token has changed. Removing a configured token does not count."""
        has_changed = False
        for name in list(self._set):
            secret = getattr(self._configured, name)
            if name not in self._replaced:
                self._replaced[name] = _digest(secret)
                has_changed = True
            elif secret and self._replaced[name] != _digest(secret):
                del self._set[name]
                has_changed = True
                _log.info("configured token has changed, and replaces the one set over the API", extra=fields(slot=name))
        if has_changed:
            self._store()

    def _store(self) -> None:
        if self._file is not None:
            stored = {_STORED_NAMES.get(name, name): secret for name, secret in self._set.items()}
            stored |= {name + _REPLACED_SUFFIX: self._replaced[name] for name in self._set}
            self._pending.write(self._file, msgspec.json.encode(stored))

    async def wait_until_stored(self) -> None:
        """Wait until the current tokens would survive a power failure. Raises `NotStored`."""
        if error := await self._pending.flush():
            raise NotStored(error)

    async def close(self) -> None:
        await self._pending.close()


def _digest(secret: str) -> str:
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()


def _read(file: Path) -> tuple[dict[str, str], dict[str, str]]:
    """Return the stored tokens, and the digests of those that they replace, by field. Raises `OSError` and `ValueError`."""
    if not file.exists():
        return {}, {}
    try:
        stored = msgspec.convert(decode_json(file.name, file.read_bytes()), dict[str, str])
    except InvalidFile, msgspec.ValidationError:
        raise ValueError(f"{file} is corrupt. Delete it, start the agent, and set its tokens again") from None
    tokens = {_SLOTS[name]: secret for name, secret in stored.items() if name in _SLOTS}
    return tokens, {name: stored[key] for name in tokens if (key := name + _REPLACED_SUFFIX) in stored}


class AgentIdentities:
    """Resolver of tokens for the agent's own endpoints (`acl.resolver.Identities`), which also accepts the recovery token.

    The recovery token works even if no server can be reached. It works only at these endpoints, because servers do not know it.
    """

    def __init__(self, identities: Identities, tokens: TokenSlots, node: str) -> None:
        self.enabled = identities.enabled
        # Called for each cached response, which never depends on the recovery token.
        self.find = identities.find
        self.on_change = identities.on_change
        self.own_decisions = identities.own_decisions
        self._identities = identities
        self._tokens = tokens
        self._node = node

    @cached_property
    def _recovery(self) -> Identity:
        authorizer = AuthorizerCache(allow_by_default=False).get([agent_recovery_rules(self._node)])
        return Identity(authorizer, "agent-recovery", "agent recovery token")

    async def resolve(self, secret: str) -> Identity:
        recovery = self._tokens.agent_recovery
        if recovery and hmac.compare_digest(secret.encode(), recovery.encode()):
            return self._recovery
        return await self._identities.resolve(secret)
