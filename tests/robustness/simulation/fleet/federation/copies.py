"""What the primary datacenter owns: config entries, intentions and roots. The others must reach its state."""

import json
import random
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature

from discovery.features.mesh.ca.certificates import create_key
from tests.robustness.simulation.fleet.fleet import Machine, Part, Response
from tests.robustness.simulation.fleet.steps import operation

from .datacenters import NAMES, SERVICES, Federation

_KINDS: Final = ("service-defaults", "proxy-defaults", "service-resolver", "service-splitter", "service-intentions")
_LISTS: Final = ("acl/policies", "acl/roles", "acl/tokens", "connect/intentions", *(f"config/{kind}" for kind in _KINDS))
_OWN_FIELDS: Final = ("CreateIndex", "ModifyIndex", "Hash", "LastUsedTime")
_RENEWAL_SECONDS: Final = 65.0
"""Time in which agents renew their certificates after a rotation."""


def write(fleet: Federation, machine: Machine, method: str, path: str, body: object = None) -> Response:
    """Send a change of what the primary datacenter owns. It may be invalid in the current state."""
    response = fleet.request(machine, method, f"/v1/{path}", body)
    text = f"{method} {path} {json.dumps(body)} on {machine}: {response.status} {response.body[:150]!r}"
    fleet.note(text)
    assert response.status in (200, 400, 404, 409) or not fleet.is_sound(machine.datacenter), text
    return response


def read_list(fleet: Federation, machine: Machine, path: str) -> list[str]:
    """Return the objects of a list in a form that is the same in all datacenters."""
    rows = [_without_own_fields(row) for row in fleet.call(machine, "GET", f"/v1/{path}") if not row.get("Local")]
    return sorted(json.dumps(row, sort_keys=True) for row in rows)


def check_copies(fleet: Federation, machine: Machine, path: str) -> None:
    copies, originals = (read_list(fleet, each, path) for each in (machine, fleet.list_servers(fleet.primary)[0]))
    assert copies == originals, (
        f"{path} on {machine} lacks {set(originals) - set(copies)}, and has {set(copies) - set(originals)}"
    )


def _without_own_fields(row: dict[str, Any]) -> dict[str, Any]:
    # Intentions of the same precedence are listed in the order of their local indexes.
    sources = {"Sources": sorted(row["Sources"], key=lambda source: source["Name"])} if "Sources" in row else {}
    return {name: value for name, value in row.items() if name not in _OWN_FIELDS} | sources


def _is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except InvalidSignature, ValueError:
        return False
    return True


class Copies(Part):
    fleet: Federation

    def _change(self, rng: random.Random, method: str, path: str, body: object, listed_in: str) -> None:
        """Write through any agent. Without a fault, that agent must have the change at once."""
        machine = self.fleet.pick(rng)
        if write(self.fleet, machine, method, path, body).status == 200 and self.fleet.is_sound(machine.datacenter):
            check_copies(self.fleet, machine, listed_in)

    @operation(10)
    def write_entry(self, rng: random.Random) -> None:
        """Write an entry. Some depend on others, or on the protocols of services."""
        kind, (name, other), protocol = rng.choice(_KINDS), rng.sample(SERVICES, 2), rng.choice(["http", "http", "grpc", "tcp"])
        permissions = [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]
        sources: list[dict[str, object]] = [{"Action": "allow"}, {"Action": "deny"}, {"Permissions": permissions}]
        fields: dict[str, dict[str, object]] = {
            "service-defaults": {"Protocol": protocol},
            "proxy-defaults": {"Name": "global", "Config": {"protocol": protocol}},
            "service-resolver": {"Redirect": {"Service": other}},
            "service-splitter": {"Splits": [{"Weight": 50}, {"Weight": 50, "Service": other}]},
            "service-intentions": {"Sources": [{"Name": other, **rng.choice(sources)}]},
        }
        self._change(rng, "PUT", "config", {"Kind": kind, "Name": name, **fields[kind]}, f"config/{kind}")

    @operation(4)
    def delete_entry(self, rng: random.Random) -> None:
        kind = rng.choice(_KINDS)
        name = "global" if kind == "proxy-defaults" else rng.choice(SERVICES)
        self._change(rng, "DELETE", f"config/{kind}/{name}", None, f"config/{kind}")

    @operation(4)
    def change_intention(self, rng: random.Random) -> None:
        source, destination = rng.sample([*SERVICES, "*"], 2)
        exact, body = (
            f"connect/intentions/exact?source={source}&destination={destination}",
            {"Action": rng.choice(["allow", "deny"])},
        )
        with_id = ("POST", "connect/intentions", body | {"SourceName": source, "DestinationName": destination})
        self._change(rng, *rng.choice([("PUT", exact, body), ("DELETE", exact, None), with_id]), "connect/intentions")

    @operation(1.5)
    def rotate_root(self, rng: random.Random) -> None:
        fleet, body = self.fleet, {"Provider": "consul", "Config": {"PrivateKey": create_key("ec", 256)}}
        response = fleet.request(fleet.pick_in(rng, fleet.primary), "PUT", "/v1/connect/ca/configuration", body)
        assert response.status == 200 or not fleet.is_sound(), f"rotation of the root: {response}"
        fleet.patient_until = max(fleet.patient_until, fleet.now() + _RENEWAL_SECONDS)

    def check_converged(self) -> None:
        fleet = self.fleet
        roots = fleet.call(fleet.list_servers(fleet.primary)[0], "GET", "/v1/connect/ca/roots")
        for name in NAMES:
            client = fleet.list_machines(name)[-1]
            report = fleet.call(client, "GET", "/v1/operator/replication")
            assert not any(each["Error"] for each in report["Replications"]), f"the replication to {name} fails: {report}"
            for path in _LISTS:
                check_copies(fleet, client, path)
            self._check_roots(client, roots)

    def _check_roots(self, client: Machine, expected: Any) -> None:
        """Check the roots of an agent, and that its certificate for a service leads to the active one."""
        roots = self.fleet.call(client, "GET", "/v1/agent/connect/ca/roots")
        for field in ("ActiveRootID", "TrustDomain"):
            assert roots[field] == expected[field], f"{client} has the {field} {roots[field]} instead of {expected[field]}"
        (root,) = (x509.load_pem_x509_certificate(each["RootCert"].encode()) for each in expected["Roots"] if each["Active"])
        leaf = self.fleet.call(client, "GET", "/v1/agent/connect/ca/leaf/a")
        chain, trusted = x509.load_pem_x509_certificates(leaf["CertPEM"].encode()), [root]
        for _ in chain:
            trusted += [each for each in chain if any(_is_issued_by(each, issuer) for issuer in trusted)]
        assert chain[0] in trusted, f"the certificate of {client} does not lead to the active root"
