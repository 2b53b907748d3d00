"""The secret in `acl.tokens.initial_management`. After its revocation, only the restore of an older backup revives it."""

import random

from tests.robustness.simulation.fleet.faults.operators import Operators
from tests.robustness.simulation.fleet.fleet import Fleet, Machine, Part
from tests.robustness.simulation.fleet.steps import operation


class Management(Part):
    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._secret = ""
        """Secret in the files of all servers. Empty: the one with which the fleet has started."""
        self._is_valid: dict[str, bool | None] = {}
        """Whether each secret works. None: both are allowed."""

    def configure(self, machine: Machine) -> None:
        if machine.is_server and self._secret:
            machine.config["acl"]["tokens"]["initial_management"] = self._secret

    def prepare(self) -> None:
        fleet, self._secret = self.fleet, self.fleet.create_id()
        self._is_valid[self._secret] = True
        for stopped in [fleet.stop(server) for server in fleet.servers]:
            self.configure(stopped.machine)
            fleet.end_fault(stopped)

    @operation(1)
    def replace_management_secret(self, rng: random.Random) -> bool:
        if self._is_valid[self._secret]:
            return False
        self.fleet.find_part(Operators).settle()
        self.prepare()
        self.fleet.find_part(Operators).settle()
        return True

    @operation(6)
    def revoke_management_token(self, rng: random.Random) -> bool:
        """Delete the token or remove its policy. The secret stays in the files."""
        fleet, machine = self.fleet, self.fleet.pick(rng)
        found = fleet.request(machine, "GET", "/v1/acl/token/self", token=self._secret)
        if found.status != 200:
            return False
        method = rng.choice(["DELETE", "DELETE", "PUT"])
        body: dict[str, list[str]] | None = {"Policies": []} if method == "PUT" else None
        response = fleet.request(machine, method, f"/v1/acl/token/{found.json()['AccessorID']}", body)
        fleet.note(f"{method} of the token with {self._secret} on {machine}: {response.status}")
        assert response.status == 200 or fleet.is_disturbed, f"{method} of the management token on {machine}: {response}"
        if response.status == 200 or self._is_valid[self._secret]:
            self._is_valid[self._secret] = False if response.status == 200 else None
        return True

    def describe_state(self, machine: Machine) -> dict[str, bool | None]:
        return dict(self._is_valid)

    def on_restore(self, state: dict[str, bool | None], called: int, is_certain: bool) -> None:
        for secret, is_valid in self._is_valid.items():
            # The leader creates a configured token that the backup lacks.
            restored = state.get(secret, True if secret == self._secret else None)
            self._is_valid[secret] = is_valid if restored == is_valid else None

    def check_converged(self) -> None:
        for secret, is_valid in self._is_valid.items():
            for machine in self.fleet.machines if is_valid is not None else ():
                status = self.fleet.request(machine, "GET", "/v1/acl/policies", token=secret).status
                kind = "valid" if is_valid else "revoked"
                assert status == (200 if is_valid else 403), f"the {kind} management secret {secret} gets {status} on {machine}"
