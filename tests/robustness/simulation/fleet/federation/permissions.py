"""Tokens, roles, policies and logins in several datacenters. No token may see a service that its permissions forbid.

The model is a graph. Its edges lead from tokens to roles and policies, from roles to policies, and from policies to permissions,
which are pairs of a service and a datacenter. An edge is added before the write that may create it, and gets a time once its
owner no longer has it. A result is allowed if edges lead to it that are present, or were revoked too recently or during a fault.
Copies may mix old and new objects, so the edges need not be from the same time.
"""

import math
import random
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final

from tests.features.login.providers import Signer
from tests.robustness.simulation.fleet.fleet import REFUSED, ROOT_TOKEN, Fleet, Machine, Response
from tests.robustness.simulation.fleet.steps import operation
from tests.robustness.simulation.fleet.workloads.watchers import Watcher, Watchers

from .copies import check_copies, write
from .datacenters import NAMES, SERVICES, Datacenters, Federation

Edge = tuple[str, str]
"""IDs of roles and policies, secrets of global tokens, `SECRET@DATACENTER` of local ones, and `SERVICE in DATACENTER`."""

_SECRETS: Final = tuple(f"00000000-0000-4000-8000-00000000010{number}" for number in range(5))
_OBJECT_NAMES: Final = ("x0", "x1", "x2", "x3")
"""Names of the policies and roles that the steps change. They are few, so that they pass from one object to another."""
_LISTS: Final = {"token": "acl/tokens", "role": "acl/roles", "policy": "acl/policies"}
_MODES: Final = ("", "stale&", "consistent&", "cached&", "cached&")
_REVOCATION_SECONDS: Final = 1.0
_REMOTE_CACHE_SECONDS: Final = 32.0
"""Time for which a cached result of another datacenter stays: 30 s, and the jitter of a blocking query."""
_WATCHED: Final = ("acl/policies?", "acl/roles?", "config/service-defaults?", "connect/intentions?", "connect/ca/roots?")


def _list_edges(row: dict[str, Any], datacenter: str) -> Iterator[Edge]:
    """Yield the edges of a token, role or policy of `datacenter`. The description of a policy names its services."""
    source = row["SecretID"] + (f"@{datacenter}" if row.get("Local") else "") if "SecretID" in row else row.get("ID", "")
    for link in (*(row.get("Policies") or ()), *(row.get("Roles") or ())):
        yield source, link["ID"]
    for service in row["Description"].split() if row.get("Name") in _OBJECT_NAMES else ():
        yield from ((source, f"{service} in {name}") for name in row.get("Datacenters") or NAMES)


def _find_services(edges: Iterable[Edge], secret: str, datacenter: str) -> set[str]:
    edges, reached = list(edges), {secret, f"{secret}@{datacenter}"}
    for _ in ("role", "policy", "right"):
        reached |= {target for source, target in edges if source in reached}
    return {service for service in SERVICES if f"{service} in {datacenter}" in reached}


def _list_shown(result: Any) -> set[str]:
    """Return the services in a result of `catalog/services`, `catalog/service`, `health/service` or a prepared query."""
    rows = result.get("Nodes", result) if isinstance(result, dict) else result
    return {row if isinstance(row, str) else row.get("ServiceName") or row["Service"]["Service"] for row in rows or ()}


class Permissions(Watchers):
    fleet: Federation

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._revoked_at: dict[Edge, float] = {}
        self._secrets = list(_SECRETS)
        self._signer = Signer(algorithm="ES256")
        self._is_certain = True
        """Whether no write without a response can still take effect."""
        self._rollbacks = 0
        self._after_rebuild: dict[Watcher, tuple[Response | None, int]] = {}
        """Response that a watcher may have from a lost cluster, and the index of the result that it may have missed."""

    def prepare(self) -> None:
        """Start with some permissions, so that the first steps can revoke and read them."""
        rng = random.Random(self.fleet.create_id())
        self.fleet.disturb(*NAMES)
        for step in [self.write_policy] * 5 + [self.write_role] * 2 + [self.write_token] * 8:
            step(rng)

    # --- Model -------------------------------------------------------------------------------------------------------

    def _add(self, rows: Iterable[dict[str, Any]], datacenter: str) -> None:
        self._revoked_at |= {edge: math.inf for row in rows for edge in _list_edges(row, datacenter)}

    def _read_edges(self, datacenter: str) -> set[Edge]:
        """Return the edges that a datacenter owns."""
        server, is_primary = self.fleet.list_servers(datacenter)[0], datacenter == self.fleet.primary
        paths = _LISTS.values() if is_primary else [_LISTS["token"]]
        rows = [row for path in paths for row in self.fleet.call(server, "GET", f"/v1/{path}") if is_primary or row["Local"]]
        return {edge for row in rows for edge in _list_edges(row, datacenter)}

    def _note_revocations(self, datacenter: str) -> None:
        present = self._read_edges(datacenter)
        for edge, time in self._revoked_at.items():
            if (edge[0].partition("@")[2] or self.fleet.primary) == datacenter and edge not in present:
                self._revoked_at[edge] = min(time, self.fleet.now())
        self._revoked_at |= dict.fromkeys(present, math.inf)

    def _forget_revocations_after_rollback(self) -> None:
        if self._rollbacks != (count := self.fleet.find_part(Datacenters).rollbacks):
            self._rollbacks, self._revoked_at = count, dict.fromkeys(self._revoked_at, math.inf)

    def _find_delay(self, *, is_cached_remotely: bool) -> float:
        """Return the time for which docs/reference/acl-rules.md lets a revoked right work."""
        of_tokens = 0 if self.fleet.replicates_tokens else 2 * self.fleet.token_ttl_seconds
        return _REVOCATION_SECONDS + of_tokens + (_REMOTE_CACHE_SECONDS if is_cached_remotely else 0)

    def _check_result(self, machine: Machine, secret: str, path: str, datacenter: str, started: float, result: Any) -> None:
        self._forget_revocations_after_rollback()
        delay = self._find_delay(is_cached_remotely="cached" in path and datacenter != machine.datacenter)
        known_until = min(started, self.fleet.find_first_fault(machine.datacenter, datacenter)) - delay
        allowed = _find_services((edge for edge, time in self._revoked_at.items() if time >= known_until), secret, datacenter)
        shown = _list_shown(result)
        assert shown <= allowed, f"{path} on {machine} shows {shown} of {datacenter} to {secret}, which may see {allowed}"

    # --- Changes -----------------------------------------------------------------------------------------------------

    def _list(self, machine: Machine, kind: str) -> list[dict[str, Any]]:
        """Return the tokens, roles or policies that the steps may change or link to."""
        response = self.fleet.request(machine, "GET", f"/v1/{_LISTS[kind]}", timeout=2)
        rows = response.json() if response.status == 200 else []
        rows = [row for row in rows if row.get("SecretID") in self._secrets or row.get("Name") in _OBJECT_NAMES]
        for edge in [edge for row in rows for edge in _list_edges(row, machine.datacenter)]:
            self._revoked_at.setdefault(edge, math.inf)
        return sorted(rows, key=lambda row: row["CreateIndex"])

    def _pick_links(self, rng: random.Random, machine: Machine, kind: str) -> list[dict[str, str]]:
        return [{"ID": row["ID"]} for row in self._list(machine, kind) if rng.random() < 0.4]

    def _change(self, machine: Machine, method: str, kind: str, key: str = "", body: dict[str, Any] | None = None) -> None:
        fleet = self.fleet
        self._forget_revocations_after_rollback()
        self._add([body] if body else [], machine.datacenter)
        response = write(fleet, machine, method, f"acl/{kind}" + f"/{key}" * bool(key), body)
        if response.status == 200 and fleet.is_sound(machine.datacenter):
            check_copies(fleet, machine, _LISTS[kind])
        self._after_write(machine, response)

    def _after_write(self, machine: Machine, response: Response) -> None:
        fleet = self.fleet
        self._is_certain &= response.status in (REFUSED, 200, 400, 403, 404, 409)
        fleet.patient_until = max(fleet.patient_until, fleet.now() + self._find_delay(is_cached_remotely=True))
        for name in NAMES:
            if name in (machine.datacenter, fleet.primary) and self._is_certain and fleet.is_sound(name):
                self._note_revocations(name)

    def _put(self, rng: random.Random, machine: Machine, kind: str, fields: dict[str, Any]) -> None:
        """Create a role or a policy, or replace one. Often it takes a name that another one has just had."""
        rows = self._list(machine, kind)
        key = rng.choice(rows)["ID"] if rng.random() < len(rows) / 4 else ""
        free = sorted(set(_OBJECT_NAMES) - {row["Name"] for row in rows if row["ID"] != key})
        self._change(
            machine, "PUT", kind, key, {"Name": rng.choice(free or _OBJECT_NAMES), **fields} | ({"ID": key} if key else {})
        )

    @operation(8)
    def write_policy(self, rng: random.Random) -> None:
        services = rng.sample(SERVICES, rng.choice([0, 1, 1, 2, 3]))
        rules = "".join(f'service "{name}" {{ policy = "read" }} node_prefix "" {{ policy = "read" }} ' for name in services)
        fields = {"Description": " ".join(services), "Rules": rules, "Datacenters": rng.sample(NAMES, rng.choice([0, 1, 1, 2]))}
        self._put(rng, self.fleet.pick(rng), "policy", fields)

    @operation(4)
    def write_role(self, rng: random.Random) -> None:
        machine = self.fleet.pick(rng)
        self._put(rng, machine, "role", {"Description": "", "Policies": self._pick_links(rng, machine, "policy")})

    @operation(10)
    def write_token(self, rng: random.Random) -> None:
        """Create a global or a local token, or replace its links. It may also be deleted first, so that its secret moves."""
        machine, secret = self.fleet.pick(rng), rng.choice(_SECRETS)
        old = next((row for row in self._list(machine, "token") if row["SecretID"] == secret), None)
        if old and rng.random() < 0.4:
            self._change(machine, "DELETE", "token", old["AccessorID"])
            old = None
        links = {"Policies": self._pick_links(rng, machine, "policy"), "Roles": self._pick_links(rng, machine, "role")}
        for watcher in self._watchers:
            watcher.has_new_token |= old is None and watcher.token == secret
        is_local = old["Local"] if old else rng.random() < 0.2 and self._has_local_tokens(machine)
        self._change(machine, "PUT", "token", old["AccessorID"] if old else "", {"SecretID": secret, "Local": is_local, **links})

    def _has_local_tokens(self, machine: Machine) -> bool:
        return self.fleet.replicates_tokens or machine.datacenter == self.fleet.primary

    @operation(6)
    def revoke_permissions(self, rng: random.Random) -> bool:
        """Delete a token, a role or a policy. Often try all tokens when the documented time has passed."""
        machine, kind = self.fleet.pick(rng), rng.choice(list(_LISTS))
        if not (rows := self._list(machine, kind)):
            return False
        row, reads = rng.choice(rows), [self._choose_read(rng) for _ in range(rng.choice([0, 3]))]
        for read in reads:
            read()
        self._change(machine, "DELETE", kind, row.get("AccessorID") or row["ID"])
        self.fleet.sleep(bool(reads) * (self._find_delay(is_cached_remotely=rng.random() < 0.3) + 0.01))
        for read in reads:
            read()
        return True

    @operation(3)
    def log_in(self, rng: random.Random) -> bool:
        """Exchange a JWT for a token with a role. Auth methods are not replicated, so create one first if it is missing."""
        fleet, machine = self.fleet, self.fleet.pick(rng)
        if not self._has_local_tokens(machine):
            return False
        name = rng.choice(["local", "global"] if machine.datacenter == fleet.primary else ["local"])
        if fleet.request(machine, "GET", f"/v1/acl/auth-method/{name}", timeout=2).status == 404:
            config = {"JWTValidationPubKeys": [self._signer.pem], "JWTSupportedAlgs": ["ES256"], "ClaimMappings": {"sub": "role"}}
            write(
                fleet, machine, "PUT", "acl/auth-method", {"Name": name, "Type": "jwt", "TokenLocality": name, "Config": config}
            )
            write(
                fleet, machine, "PUT", "acl/binding-rule", {"AuthMethod": name, "BindType": "role", "BindName": "${value.role}"}
            )
        roles = [row["Name"] for row in self._list(machine, "role")]
        body = {"AuthMethod": name, "BearerToken": self._signer.sign(sub=rng.choice(roles or _OBJECT_NAMES))}
        response = fleet.request(machine, "POST", "/v1/acl/login", body, token="")
        assert response.status in (200, 403) or not fleet.is_sound(machine.datacenter), f"login on {machine}: {response}"
        if response.status != 200:
            return False
        self._add([token := response.json()], machine.datacenter)
        self._secrets = [*_SECRETS, *self._secrets[len(_SECRETS) :][-1:], token["SecretID"]]
        if fleet.is_sound(machine.datacenter):
            fleet.call(machine, "GET", "/v1/acl/token/self", token=token["SecretID"])
        return True

    @operation(1)
    def log_out(self, rng: random.Random) -> bool:
        if self._secrets[-1] in _SECRETS:
            return False
        machine = self.fleet.pick(rng)
        self._after_write(machine, self.fleet.request(machine, "POST", "/v1/acl/logout", token=self._secrets[-1]))
        return True

    # --- Reads -------------------------------------------------------------------------------------------------------

    def _choose_path(self, rng: random.Random, datacenter: str) -> str:
        path = rng.choice(["catalog/services", "catalog/service/{}", "health/service/{}"]).format(rng.choice(SERVICES))
        return f"{path}?dc={datacenter}&"

    def _choose_read(self, rng: random.Random) -> Callable[[], None]:
        """Return a function that sends one request with each token, so that they meet in the caches."""
        machine, datacenter, mode = self.fleet.pick(rng), rng.choice(NAMES), rng.choice(_MODES)
        path = self._choose_path(rng, datacenter)
        if rng.random() < 0.25 and self._prepare_query(machine, name := rng.choice(SERVICES), datacenter):
            path = f"query/{name}-{datacenter}/execute?"
        return partial(self._read, machine, path + mode, datacenter, rng.sample(self._secrets, len(self._secrets)))

    def _prepare_query(self, machine: Machine, service: str, datacenter: str) -> bool:
        """Create a query that fails over to `datacenter` if the token sees no instance in the own one."""
        failover = {"Datacenters": [datacenter]}
        body = {"Name": f"{service}-{datacenter}", "Service": {"Service": service, "Failover": failover}}
        return self.fleet.request(machine, "POST", "/v1/query", body, timeout=2).status in (200, 400)

    def _read(self, machine: Machine, path: str, datacenter: str, secrets: list[str]) -> None:
        for secret in secrets:
            started, response = self.fleet.now(), self.fleet.request(machine, "GET", f"/v1/{path}", token=secret, timeout=2)
            if response.status == 200:
                source = response.json()["Datacenter"] if path.startswith("query") else datacenter
                self._check_result(machine, secret, path, source, started, response.json())
            elif path.startswith("query") and b"not synced yet" in response.body and not self.fleet.list_connected():
                # For a while after a cut, an agent cannot tell why a token sees no instance (`reads/reconnection.py`).
                continue
            elif response.status != 403 and (response.status, "stale" in path) != (404, True):
                assert not self.fleet.is_sound(machine.datacenter, datacenter), f"{path} on {machine} with {secret}: {response}"
                return

    @operation(14)
    def read_with_tokens(self, rng: random.Random) -> None:
        for _ in range(4):
            self._choose_read(rng)()

    @operation(3)
    def watch_copies(self, rng: random.Random) -> None:
        self.add(rng.choice(self.fleet.machines), rng.choice(_WATCHED), rng.choice(["", "stale&", "consistent&"]))

    @operation(4)
    def watch_with_token(self, rng: random.Random) -> None:
        """Watch services. docs/reference/http-api.md says that a change of a token that is not copied does not end the query."""
        fleet, machine, secret = self.fleet, rng.choice(self.fleet.machines), rng.choice(self._secrets)
        datacenter = rng.choice(NAMES) if fleet.replicates_tokens else fleet.primary
        path, mode = self._choose_path(rng, datacenter), rng.choice(_MODES)
        self.add(
            machine, path, mode, lambda r: self._check_result(machine, secret, path + mode, datacenter, fleet.now(), r), secret
        )

    # --- Checks ------------------------------------------------------------------------------------------------------

    def _may_be_outdated(self, watcher: Watcher, current: Response) -> bool:
        """Allow that an index of a lost cluster is answered only with the next change at which the watcher is connected."""
        last, index = self._after_rebuild.get(watcher, (None, 0))
        datacenter = watcher.path.partition("dc=")[2][:3] or watcher.machine.datacenter
        if watcher.has_new_token and datacenter != watcher.machine.datacenter:
            # A query with a local token waits there as the anonymous one, and does not notice a new token with that secret.
            return True
        has_missed_restore = watcher.received_at < self.fleet.find_part(Datacenters).restored_at
        if (
            has_missed_restore
            and watcher.token != ROOT_TOKEN
            and watcher.last
            and watcher.last.state_index == current.state_index
        ):
            # A restore can give the secret to an older token, and raises no index. The query shows that when its wait ends.
            return True
        is_rebuilt = datacenter in self.fleet.find_part(Datacenters).empty
        if is_rebuilt or (last is watcher.last and self.fleet.has_had_outage):
            last, index = self._after_rebuild[watcher] = watcher.last, current.state_index
        # A cache also needs the token, which may be a local one of the other datacenter.
        own = self.fleet.request(watcher.machine, "GET", "/v1/catalog/nodes", token=watcher.token)
        is_refused = watcher.token != ROOT_TOKEN and 403 in (current.status, own.status if "cached" in watcher.mode else 0)
        return is_refused or (last is not None and last is watcher.last and index == current.state_index)

    def check_converged(self) -> None:
        """Check that each token sees exactly what it may, in each datacenter."""
        super().check_converged()
        edges = {edge for name in NAMES for edge in self._read_edges(name)}
        for name in NAMES:
            client = self.fleet.list_machines(name)[-1]
            for secret in self._secrets:
                response = self.fleet.request(client, "GET", "/v1/catalog/services?cached", token=secret)
                assert response.status in (200, 403), f"services on {client} with {secret}: {response}"
                shown, expected = (
                    _list_shown(response.json()) if response.status == 200 else set(),
                    _find_services(edges, secret, name),
                )
                assert shown == expected, f"{client} shows {shown} instead of {expected} to {secret}"

    def check_history(self) -> None:
        self._forget_revocations_after_rollback()
        if self.fleet.has_had_outage:
            # The delays count from now, for what was revoked during or shortly before a fault.
            since = min(self.fleet.disturbed_at.values(), default=0) - self._find_delay(is_cached_remotely=True)
            self._revoked_at = {edge: math.inf if time >= since else time for edge, time in self._revoked_at.items()}
        self._is_certain = True
        for name in NAMES:
            self._note_revocations(name)
        for client in [machine for machine in self.fleet.machines if not machine.is_server]:
            for name in NAMES:
                self._read(client, f"catalog/services?dc={name}&cached", name, self._secrets)
