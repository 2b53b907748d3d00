"""Tokens and policies. A revoked token must stop working within the times of docs/reference/acl-rules.md."""

import asyncio
import random
from dataclasses import dataclass
from typing import Final

from tests.robustness.simulation.fleet.fleet import Fleet, Machine
from tests.robustness.simulation.fleet.steps import operation

from .background import Background

_RULES: Final = 'key_prefix "" { policy = "write" } agent_prefix "" { policy = "read" }'
_REVOCATION_SECONDS: Final = 1.0
_LAG_SECONDS: Final = 5.0
"""Further time for a follower with a slow disk or link. As in Consul, it rejects a token until it has applied its creation."""
_WITH_BAD_SERVER_SECONDS: Final = 38.0
"""`acl.token_ttl` and 7 s for a server that does not reply, and the usual second."""


@dataclass
class _Token:
    """Token with a policy of its own, directly or through a `role`. `is_valid` is None if a change has had no response."""

    secret: str
    accessor: str
    policy: str
    role: str = ""
    is_valid: bool | None = True
    changed_at: float = 0.0


class Tokens(Background):
    situations = ("probe with a valid token", "probe with a revoked token", "write with a revoked token during a fault")
    pause_seconds = 1.0

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._tokens: list[_Token] = []

    def prepare(self) -> None:
        super().prepare()
        for prefix in self.fleet.prefixes:
            self.fleet.call(self.fleet.servers[0], "PUT", f"/v1/kv/{prefix}guarded", b"value")
        for step in [self.create_token] * 5 + [self.revoke_token] * 3:
            step(self.rng)

    def _list_probes(self) -> list[tuple[str, str]]:
        """Return requests that the agent, any server and the leader of each group decide."""
        paths = [f"/v1/kv/{prefix}probe" for prefix in self.fleet.prefixes]
        # The fast path answers the read of an existing key, and the response cache that of a missing one.
        reads = [
            "/v1/agent/metrics",
            *(f"{path}?stale" for path in paths),
            *(f"/v1/kv/{prefix}guarded" for prefix in self.fleet.prefixes),
        ]
        return [*(("GET", path) for path in reads), *(("DELETE", path) for path in paths)]

    async def act(self) -> None:
        """Use a token. A fault may delay its revocation, except for the writes that the main leader decides."""
        fleet, token = self.fleet, self.rng.choice(self._tokens[-4:])
        machine, was_valid, is_old = fleet.pick(self.rng), token.is_valid, fleet.now() > token.changed_at + _REVOCATION_SECONDS
        main_write = ("DELETE", f"/v1/kv/{fleet.prefixes[0]}probe")
        probe = main_write if was_valid is False and fleet.is_disturbed else self.rng.choice(self._list_probes())
        is_certain = probe == main_write and not was_valid
        if was_valid is None or not (is_old or is_certain):
            return
        response = await machine.send(*probe, token=token.secret)
        if (response.status in (200, 404)) != was_valid:
            text = f"{probe} on {machine} with {token}: {response.status} {response.body[:100]!r}"
            if is_certain or not fleet.is_disturbed:
                self.complain(text, lambda: token.is_valid != was_valid)
        if not fleet.is_disturbed:
            self.count("probe with a valid token" if was_valid else "probe with a revoked token")
        self.count("write with a revoked token during a fault", is_certain and bool(fleet.faults) and response.status == 403)

    @operation(2.5)
    def create_token(self, rng: random.Random) -> bool:
        """Create a token, and use it everywhere, so that the agents cache it."""
        fleet, machine, secret = self.fleet, self.fleet.pick(rng), self.fleet.create_id()
        response = policy = fleet.request(machine, "PUT", "/v1/acl/policy", {"Name": secret, "Rules": _RULES})
        links, role = {"Policies": [{"Name": secret}]}, ""
        if response.status == 200 and rng.random() < 0.5:
            response = fleet.request(machine, "PUT", "/v1/acl/role", {"Name": secret, **links})
            links, role = {"Roles": [{"Name": secret}]}, response.json()["ID"] if response.status == 200 else ""
        if response.status == 200:
            response = fleet.request(machine, "PUT", "/v1/acl/token", {"SecretID": secret, **links})
        assert response.status == 200 or fleet.is_disturbed, f"new token on {machine}: {response}"
        if response.status != 200:
            return False
        self._tokens.append(_Token(secret, response.json()["AccessorID"], policy.json()["ID"], role, changed_at=fleet.now()))
        for each in fleet.list_running():
            for method, path in self._list_probes():
                fleet.spawn(each.send(method, path, token=secret))
        return True

    @operation(2.5)
    def revoke_token(self, rng: random.Random) -> bool:
        """Delete or empty a token, its role or its policy. Then try the token when the documented time has passed."""
        fleet, valid = self.fleet, [token for token in self._tokens if token.is_valid]
        if not valid:
            return False
        machine, token = fleet.pick(rng), rng.choice(valid)
        paths = [f"token/{token.accessor}", f"policy/{token.policy}", *[f"role/{token.role}"] * 2 * bool(token.role)]
        method, path = rng.choice(["DELETE", "PUT"]), f"/v1/acl/{rng.choice(paths)}"
        body = None if method == "DELETE" else {"Description": "empty"} if "/token/" in path else {"Name": token.secret}
        token.is_valid = None
        response = fleet.request(machine, method, path, body)
        fleet.note(f"{method} {path} on {machine}: {response.status}")
        assert response.status == 200 or fleet.is_disturbed, f"{method} {path} on {machine}: {response}"
        token.is_valid, token.changed_at = False if response.status == 200 else None, fleet.now()
        if response.status != 200:
            return True
        if not fleet.is_disturbed:
            fleet.sleep(_REVOCATION_SECONDS)
            self._check(token, fleet.machines)
        elif fleet.has_one_bad_server_at_most() and rng.random() < 0.3:
            fleet.sleep(_WITH_BAD_SERVER_SECONDS)
            self._check(token, fleet.list_sound())
        return True

    def _check(self, token: _Token, machines: list[Machine]) -> None:
        async def probe(machine: Machine) -> None:
            for method, path in self._list_probes():
                response = await machine.send(method, path, token=token.secret)
                text = f"{method} {path} on {machine} with {token}: {response.status} {response.body[:100]!r}"
                assert (response.status in (200, 404)) == token.is_valid, text
                assert response.status in (200, 403, 404) or self.fleet.is_disturbed, text
                self.count("probe with a valid token" if token.is_valid else "probe with a revoked token")

        async def probe_all() -> None:
            for error in await asyncio.gather(*map(probe, machines), return_exceptions=True):
                if error:
                    raise error

        self.fleet.run(probe_all())

    def check_available(self, machine: Machine) -> None:
        """Check that a new token works in every group."""
        created = self.fleet.call(machine, "PUT", "/v1/acl/token", {"Policies": [{"Name": "global-management"}]})
        self.fleet.sleep(_REVOCATION_SECONDS)
        token = _Token(created["SecretID"], created["AccessorID"], "")
        self.fleet.retry(lambda: self._check(token, [machine]), _LAG_SECONDS)

    def describe_state(self, machine: Machine) -> dict[str, bool | None]:
        return {token.secret: token.is_valid for token in self._tokens}

    def on_restore(self, state: dict[str, bool | None], called: int, is_certain: bool) -> None:
        for token in self._tokens:
            restored = state.get(token.secret, False)
            is_known = token.is_valid is not None and (is_certain or restored == token.is_valid)
            token.is_valid = restored if is_known else None

    def check_converged(self) -> None:
        for token in self._tokens[-4:]:
            if token.is_valid is not None:
                self._check(token, self.fleet.machines)
