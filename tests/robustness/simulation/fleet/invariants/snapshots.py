"""Servers that install a snapshot or start from one must have the same state as those that have applied the log.

The digests that `faults/operators.py` compares are computed from what a snapshot captures, so they miss what that leaves out.
This part compares answers instead. It also fills the tables that no other part uses. Nothing changes those rows, so their loss is
noticed even if all servers have started from snapshots.
"""

import random
import re
from typing import Any, Final

from tests.robustness.simulation.fleet.fleet import Fleet, Machine, Part
from tests.robustness.simulation.fleet.steps import fault

_NAME: Final = "stored"
_META: Final = {"origin": "log"}
_CHECK: Final = {
    "CheckID": _NAME,
    "Name": _NAME,
    "Status": "warning",
    "Notes": "notes",
    "Output": "output",
    "ServiceID": _NAME,
    "Definition": {"HTTP": "http://192.0.2.3/", "Interval": "1m", "Timeout": "5s", "Header": {"a": ["b"]}},
}
_SERVICE: Final = {
    "Service": _NAME,
    "Tags": ["a", "b"],
    "Address": "192.0.2.4",
    "Port": 1,
    "Meta": _META,
    "Weights": {"Passing": 3, "Warning": 2},
    "EnableTagOverride": True,
    "TaggedAddresses": {"wan": {"Address": "192.0.2.5", "Port": 2}},
}
_NODE: Final = {"Node": _NAME, "Address": "192.0.2.3", "NodeMeta": _META, "TaggedAddresses": {"wan": "192.0.2.6"}}
_IDENTITIES: Final = {
    "Description": _NAME,
    "Policies": [{"Name": _NAME}],
    "ServiceIdentities": [{"ServiceName": _NAME}],
    "NodeIdentities": [{"NodeName": _NAME, "Datacenter": "dc1"}],
}
_ENTRIES: Final = (
    {"Kind": "service-defaults", "Protocol": "http"},
    {"Kind": "service-intentions", "Sources": [{"Name": "caller", "Action": "allow"}]},
)
_CHANGING_PATHS: Final = (
    "kv/?recurse&",
    "kv/main/?keys&",
    "catalog/nodes?",
    "catalog/services?",
    "health/state/any?",
    "session/list?",
    "acl/tokens?",
    "acl/policies?",
    "acl/roles?",
    "operator/autopilot/configuration?",
)
_INDEXES: Final = re.compile(rb'"(Create|Modify)Index": ?\d+')


class Snapshots(Part):
    situations = ("state compared after an installed snapshot", "state compared after a start from a snapshot")

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._answers: dict[str, bytes] = {}
        """Answers for the rows that never change, by path. They lack their indexes, which a restore may raise."""
        self._installed = self._started = 0

    def prepare(self) -> None:
        def put(path: str, body: object) -> Any:
            return self.fleet.call(self.fleet.servers[0], "PUT", f"/v1/{path}", body)

        put("catalog/register", _NODE | {"ID": self.fleet.create_id(), "Service": _SERVICE, "Check": _CHECK})
        settings = {
            "Name": _NAME,
            "Node": _NAME,
            "NodeChecks": [],
            "ServiceChecks": [{"ID": _NAME}],
            "LockDelay": "7s",
            "Behavior": "delete",
        }
        session = put("session/create", settings)["ID"]
        put(f"kv/{_NAME}?flags=7&acquire={session}", b"value")
        put("acl/policy", {"Name": _NAME, "Description": _NAME, "Rules": 'operator = "read"', "Datacenters": ["dc1"]})
        put("acl/role", _IDENTITIES | {"Name": _NAME})
        token = put("acl/token", _IDENTITIES | {"Roles": [{"Name": _NAME}], "Local": True, "ExpirationTTL": "20h"})
        query = {"Name": _NAME, "Session": session, "Service": {"Service": _NAME, "Tags": ["a"]}, "DNS": {"TTL": "3s"}}
        paths = [f"query/{self.fleet.call(self.fleet.servers[0], 'POST', '/v1/query', query)['ID']}"]
        for entry in _ENTRIES:
            put("config", entry | {"Name": _NAME, "Meta": _META})
            paths.append(f"config/{entry['Kind']}/{_NAME}")
        paths += [f"session/info/{session}", f"acl/token/{token['AccessorID']}"]
        names = ("kv", "catalog/node", "health/service", "health/checks", "session/node", "acl/policy/name", "acl/role/name")
        for path in (*paths, *(f"{each}/{_NAME}" for each in names)):
            self._answers[f"{path}?"] = _INDEXES.sub(b"", self.fleet.request(self.fleet.servers[0], "GET", f"/v1/{path}").body)

    def before_start(self, machine: Machine) -> None:
        self._started += machine.is_server and any(machine.data_dir.glob("raft/snapshots/*.snapshot"))

    @fault(2)
    def fall_behind(self, rng: random.Random) -> bool:
        """Stop a server until the others have removed the entries that it lacks."""
        fleet = self.fleet
        if fleet.snapshot_threshold > 100 or not fleet.has_one_bad_server_at_most():
            return False
        stopped = fleet.stop(fleet.pick_victim(rng, only_servers=True))
        for _ in range(2 * fleet.snapshot_threshold):
            if fleet.request(fleet.pick(rng), "PUT", "/v1/kv/filler", b"%d" % fleet.tick(), timeout=5).status != 200:
                break
        fleet.sleep(6)
        fleet.end_fault(stopped)
        return True

    def _read_everywhere(self, path: str) -> list[tuple[int, bytes, int]]:
        responses = [self.fleet.request(server, "GET", f"/v1/{path}stale") for server in self.fleet.servers]
        return [(each.status, each.body, each.state_index) for each in responses]

    def check_converged(self) -> None:
        for path in (*self._answers, *_CHANGING_PATHS):
            # A write in the background may fall between the reads.
            for _ in range(3):
                if len(set(answers := self._read_everywhere(path))) == 1:
                    break
                self.fleet.sleep(0.05)
            assert len(set(answers)) == 1, f"{self.fleet.servers} differ in {path} {answers}"
            if path in self._answers:
                found = _INDEXES.sub(b"", answers[0][1])
                assert found == self._answers[path], f"{path} has changed from {self._answers[path]!r} to {found!r}"

    def check_history(self) -> None:
        lines = [line for server in self.fleet.servers for line in server.log().splitlines() if "snapshot installed" in line]
        installed = sum("range=" not in line for line in lines)
        self.count("state compared after an installed snapshot", max(0, installed - self._installed))
        self.count("state compared after a start from a snapshot", self._started)
        self._installed, self._started = installed, 0
