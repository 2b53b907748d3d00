"""Options that change answers. Each agent draws its own, and the checks of all parts run with them.

The steps here check what the options promise: which instances DNS returns, what an agent answers without servers, and when
thresholds change the status of a check. They also use tokens that expire, bulk registrations and events.
"""

import asyncio
import random
from collections import Counter
from typing import Any, Final, NamedTuple

from dnslib import RCODE

from .faults.links_and_processes import Faults
from .fleet import REQUEST_SECONDS, Fleet, Machine, Part
from .invariants.model import CRITICAL, PASSING
from .steps import fault, operation
from .workloads.services import Target
from .workloads.watchers import Watchers

_WARNING: Final = "warning"
_SERVICE: Final = "bulk"
"""Service with one instance on each of some nodes without agents. The first one always passes."""
_INSTANCES: Final = 4
_HEALTH_PATH: Final = f"/v1/health/service/{_SERVICE}"
_LOCAL_PATH: Final = "/v1/agent/metrics"
"""Path for which the agent itself checks the token."""
_MANAGEMENT: Final = {"Policies": [{"Name": "global-management"}]}
_TOKEN_TTL_SECONDS: Final = 5
_HOLD_SECONDS: Final = 7
"""Further time after which the query that confirms a token ends without a reply (docs/reference/acl-rules.md)."""
_STALE_TTL_SECONDS: Final = 5
_LIFETIME_SECONDS: Final = 60
"""Shortest time after which a token can expire."""


class _Choice(NamedTuple):
    down_policy: str
    token_ttl: int
    allow_stale: bool
    only_passing: bool
    has_dns_cache: bool
    serves_stale: bool
    has_http_cache: bool
    has_streaming: bool


def _draw(rng: random.Random) -> _Choice:
    policy = rng.choice(["extend-cache", "extend-cache", "async-cache", "deny", "deny"])
    ttl = _TOKEN_TTL_SECONDS if policy == "deny" else rng.choice([_TOKEN_TTL_SECONDS, 30])
    return _Choice(policy, ttl, *(rng.random() < chance for chance in (0.75, 0.5, 0.35, 0.35, 0.8, 0.7)))


class Options(Part):
    situations = (
        "warning in DNS",
        "warning hidden by only_passing",
        "bulk registration refused",
        "answers of an agent without servers",
        "instance removed while an agent was cut off",
        "expired token refused",
        "result held back by a threshold",
        "event received",
    )

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._choices: dict[Machine, _Choice] = {}
        self._versions: dict[int, list[str]] = {}
        """Statuses of the instances in each bulk registration that may have taken effect."""
        self._current: int | None = None
        """Version in the catalog, or None if that is open until the cluster is healthy."""
        self._target = Target()
        self._events: dict[str, str] = {}
        """Letter with which the names of the receivers begin, by the ID of each event since the last check."""
        self._restores = 0

    def configure(self, machine: Machine) -> None:
        choice = self._choices[machine] = _draw(random.Random(machine.config["node_id"]))
        self.fleet.note(f"{machine} has {choice}")
        machine.config["dns_config"] = {
            "allow_stale": choice.allow_stale,
            "only_passing": choice.only_passing,
            "use_cache": choice.has_dns_cache,
            "serve_stale_for": "1h" if choice.serves_stale else "0s",
        }
        machine.config["http_config"] = {"use_cache": choice.has_http_cache}
        machine.config["use_streaming_backend"] = choice.has_streaming

    def before_start(self, machine: Machine) -> None:
        """Add the options for tokens, because a new role replaces their section."""
        choice = self._choices[machine]
        machine.config["acl"] |= {"down_policy": choice.down_policy, "token_ttl": f"{choice.token_ttl}s"}
        machine.write_config()

    def prepare(self) -> None:
        self._current = 0
        self._register(self.fleet.servers[0], [PASSING, PASSING, _WARNING, CRITICAL])
        self._register(self.fleet.servers[0], [PASSING] * _INSTANCES, is_invalid=True)
        for step in (self.create_expiring_token, self.run_check_with_thresholds, self.fire_event):
            step(random.Random(self.fleet.create_id()))

    def close(self) -> None:
        self.fleet.run(self._target.set_up(False))

    def on_restore(self, state: Any, called: int, is_certain: bool) -> None:
        self._current, self._restores = None, self._restores + 1

    # --- Lookups -----------------------------------------------------------------------------------------------------

    @operation(2)
    def register_in_bulk(self, rng: random.Random) -> None:
        """Replace all instances at once, or none of them if a further registration is invalid."""
        statuses = [PASSING, *rng.choices([PASSING, _WARNING, CRITICAL], k=_INSTANCES - 1)]
        self._register(self.fleet.pick(rng), statuses, is_invalid=rng.random() < 0.35)

    def _register(self, machine: Machine, statuses: list[str], *, is_invalid: bool = False) -> None:
        version = self.fleet.tick()
        bodies: list[dict[str, object]] = [
            {
                "Node": f"{_SERVICE}{number}",
                "Address": "192.0.2.9",
                "Service": {"Service": _SERVICE, "Port": number + 1, "Meta": {"version": str(version)}},
                "Check": {"CheckID": "alive", "Name": "alive", "ServiceID": _SERVICE, "Status": status},
            }
            for number, status in enumerate(statuses)
        ]
        # Only the store notices the missing service, after it has applied the others.
        invalid = {"Node": f"{_SERVICE}0", "Address": "192.0.2.9", "Check": {"Name": "lost", "ServiceID": "missing"}}
        response = self.fleet.request(machine, "PUT", "/v1/catalog/register/bulk", bodies + [invalid] * is_invalid)
        text = f"bulk registration {version} of {statuses} on {machine}: {response}"
        self.fleet.note(text)
        expected, wrong = (409, 200) if is_invalid else (200, 409)
        assert response.status == expected or (self.fleet.is_disturbed and response.status != wrong), text
        if response.status == 409:
            assert [error["OpIndex"] for error in response.json()["Errors"]] == [_INSTANCES], text
            self.count("bulk registration refused")
        if not is_invalid:
            self._versions[version] = statuses
            self._current = version if response.status == 200 and self._current is not None else None
        if (listed := self.fleet.request(machine, "GET", _HEALTH_PATH)).status == 200:
            self._find_version(listed.json())

    def _find_version(self, entries: list[dict[str, Any]]) -> int:
        """Check that a current list of the instances shows one whole registration, and return its version."""
        entries = sorted(entries, key=lambda entry: int(entry["Service"]["Port"]))
        versions = {int(entry["Service"]["Meta"]["version"]) for entry in entries}
        assert len(versions) == 1, f"the catalog has parts of the bulk registrations {versions}"
        (version,) = versions
        assert self._current in (None, version), f"the catalog has the bulk registration {version} instead of {self._current}"
        statuses = [check["Status"] for entry in entries for check in entry["Checks"]]
        assert statuses == self._versions.get(version), f"the bulk registration {version} has left {statuses}"
        return version

    def check_converged(self) -> None:
        for machine in self.fleet.machines:
            statuses = self._versions[self._find_version(self.fleet.call(machine, "GET", _HEALTH_PATH))]
            only_passing = self._choices[machine].only_passing
            expected = {port for port, each in enumerate(statuses, 1) if each in (PASSING, PASSING if only_passing else _WARNING)}
            answer = self.fleet.run(machine.resolve(f"{_SERVICE}.service.consul", "SRV"))
            found = answer and {each.rdata.port for each in answer.rr}
            assert found == expected, f"DNS on {machine} with {self._choices[machine]} returns {found} for {statuses}"
            self.count("warning hidden by only_passing" if only_passing else "warning in DNS", _WARNING in statuses)

    @fault(2)
    def ask_isolated_client(self, rng: random.Random) -> bool:
        """Cut a client agent off until its caches have expired, and check what it still answers."""
        fleet, name = self.fleet, f"{_SERVICE}.service.consul"
        clients = [each for each in fleet.list_sound() if not each.is_server]
        if not clients or fleet.now() < fleet.patient_until:
            return False
        client = rng.choice(clients)
        choice, before = self._choices[client], fleet.run(client.resolve(name, "SRV"))
        paths = (_HEALTH_PATH, f"{_HEALTH_PATH}?cached", _LOCAL_PATH)
        if before is None or not before.rr or any(fleet.request(client, "GET", path).status != 200 for path in paths):
            return False
        others, node = [each for each in fleet.machines if each is not client], {"Node": f"missed{fleet.tick()}"}
        # The agent must notice afterwards that this instance was removed while it was cut off.
        fleet.request(client, "PUT", "/v1/catalog/register", node | {"Address": "192.0.2.9", "Service": {"Service": "missed"}})
        fleet.find_part(Watchers).add(client, "health/service/missed?", "stale&")
        fleet.sleep(0.2)
        fleet.find_part(Faults).separate(client, others, rng.choice([fleet.back_end.links.cut, fleet.back_end.links.silence]))
        isolation = fleet.faults[-1]
        removal = fleet.spawn(rng.choice(fleet.servers).send("PUT", "/v1/catalog/deregister", node))
        fleet.sleep(_TOKEN_TTL_SECONDS + 1 + _HOLD_SECONDS * (choice.down_policy == "deny"))
        where, keeps_tokens = f"{client} with {choice} and without servers", choice.down_policy != "deny"
        works = dict(zip(paths, (False, choice.has_http_cache and keeps_tokens, keeps_tokens), strict=True))
        requests = {
            path: fleet.spawn(client.send("GET", path, timeout=REQUEST_SECONDS if works[path] or path == _LOCAL_PATH else 2))
            for path in paths
        }
        unknown = fleet.spawn(client.send("GET", _LOCAL_PATH, token=fleet.create_id(), timeout=2))
        lookup = fleet.spawn(client.resolve(name, "SRV"))
        fleet.run(asyncio.wait([unknown, *requests.values(), lookup]))
        fleet.end_fault(isolation)
        assert unknown.result().status != 200, f"{where} accepts an unknown token"
        for path, request in requests.items():
            assert (request.result().status == 200) == works[path], f"{where} answers {path} with {request.result()}"
        self.count("answers of an agent without servers")
        self.count("instance removed while an agent was cut off", removal.done() and removal.result().status == 200)
        after = lookup.result()
        assert after is not None, f"DNS on {where} does not respond"
        if not (choice.has_dns_cache or choice.serves_stale):
            assert after.header.rcode == RCODE.SERVFAIL, f"DNS on {where} answers {after}"
        elif keeps_tokens:
            assert {each.ttl for each in after.rr} == {_STALE_TTL_SECONDS * choice.serves_stale}, f"DNS on {where}: {after}"
        return True

    # --- Tokens ------------------------------------------------------------------------------------------------------

    @operation(0.7)
    def create_expiring_token(self, rng: random.Random) -> bool:
        fleet, machine, called = self.fleet, self.fleet.pick(rng), self.fleet.now()
        response = fleet.request(machine, "PUT", "/v1/acl/token", _MANAGEMENT | {"ExpirationTTL": f"{_LIFETIME_SECONDS}s"})
        assert response.status == 200 or fleet.is_disturbed, f"new token on {machine}: {response}"
        if response.status == 200:
            for each in fleet.machines:
                fleet.spawn(self._outlive(each, response.json()["SecretID"], called + _LIFETIME_SECONDS, self._restores))
        return response.status == 200

    async def _outlive(self, machine: Machine, secret: str, earliest_end: float, restores: int) -> None:
        """Use a token shortly before its end, so that the caches have it, and just afterwards. No fault may prolong it."""
        fleet, latest_end = self.fleet, self.fleet.now() + _LIFETIME_SECONDS
        paths = [_LOCAL_PATH, *(f"/v1/kv/{prefix}guarded" for prefix in fleet.prefixes)]
        await asyncio.sleep(earliest_end - 2 - fleet.now())
        # The lists of tokens change while other checks compare them.
        fleet.patient_until = max(fleet.patient_until, latest_end + 1)
        was_disturbed = fleet.is_disturbed
        early = await asyncio.gather(*(machine.send("GET", path, token=secret, timeout=1) for path in paths))
        await asyncio.sleep(latest_end + 0.01 - fleet.now())
        is_excused = was_disturbed or fleet.is_disturbed or restores < self._restores
        for path, before in zip(paths, early, strict=True):
            assert before.status != 403 or is_excused, f"{path} on {machine} rejects a token before its end: {before}"
            after = await machine.send("GET", path, token=secret)
            assert after.status not in (200, 404), f"{path} on {machine} accepts a token after its end"
            self.count("expired token refused", (before.status, after.status) == (200, 403))

    # --- Checks ------------------------------------------------------------------------------------------------------

    @operation(1)
    def run_check_with_thresholds(self, rng: random.Random) -> bool:
        """Run a new check with chosen results, and compare its status after each run."""
        fleet, machine, name = self.fleet, self.fleet.pick(rng), f"thresholds{self.fleet.tick()}"
        passing, warning, status = rng.randint(1, 3), rng.randint(1, 2), rng.choice([PASSING, CRITICAL])
        critical = warning + rng.randrange(3)
        check = {"CheckID": name, "TCP": self._target.address, "Interval": "1h", "InitialDelay": "2400h", "Status": status}
        thresholds = {"SuccessBeforePassing": passing, "FailuresBeforeWarning": warning, "FailuresBeforeCritical": critical}
        if fleet.request(machine, "PUT", "/v1/agent/service/register", {"Name": name, "Check": check | thresholds}).status != 200:
            return False
        is_up, in_a_row, results = status == PASSING, max(passing, critical), []
        for _ in range(10):
            is_up, in_a_row = (not is_up, 1) if rng.random() < 0.4 else (is_up, in_a_row + 1)
            results.append(is_up)
            fleet.run(self._target.set_up(is_up))
            if fleet.request(machine, "PUT", f"/v1/agent/check/run/{name}").status != 200:
                break
            if in_a_row >= (passing if is_up else warning):
                status = PASSING if is_up else CRITICAL if in_a_row >= critical else _WARNING
            if (listed := fleet.request(machine, "GET", "/v1/agent/checks")).status == 200:
                assert listed.json()[name]["Status"] == status, f"{check | thresholds} is not {status} after {results}"
                self.count("result held back by a threshold", status != (PASSING if is_up else CRITICAL))
        fleet.request(machine, "PUT", f"/v1/agent/service/deregister/{name}")
        return True

    # --- Events ------------------------------------------------------------------------------------------------------

    @operation(1.5)
    def fire_event(self, rng: random.Random) -> None:
        machine, letter = self.fleet.pick(rng), rng.choice(["", "s", "c"])
        response = self.fleet.request(machine, "PUT", f"/v1/event/fire/deploy?node=%5E{letter}", b"payload")
        assert response.status == 200 or self.fleet.is_disturbed, f"event on {machine}: {response}"
        if response.status == 200:
            self._events[response.json()["ID"]] = letter

    def check_history(self) -> None:
        """Check that no agent has an event twice, or against its filter. Gossip does not promise to reach each agent."""
        fleet = self.fleet
        self._current = self._find_version(fleet.call(fleet.servers[0], "GET", _HEALTH_PATH))
        received = Counter[str]()
        for machine in fleet.machines if self._events else ():
            ids = [event["ID"] for event in fleet.call(machine, "GET", "/v1/event/list") if event["ID"] in self._events]
            assert len(set(ids)) == len(ids), f"{machine} has an event twice: {ids}"
            assert all(machine.name.lower().startswith(self._events[each]) for each in ids), f"{machine} ignores a filter: {ids}"
            received.update(ids)
        for event, letter in self._events.items():
            assert received[event] or letter or fleet.has_had_outage, f"no agent has the event {event}"
        self.count("event received", received.total())
        self._events.clear()
