"""Random config entries that refer to each other."""

import random
from typing import Any

PLAIN = ["a", "b", "c", "d", "A"]
COLLIDING = ["a", "b", "x.a", "x.b", "y.a"]
"""The subset `x` of `a` has the same ID as the service `x.a`."""


def generate_entry(rng: random.Random, names: list[str]) -> tuple[str, str, dict[str, Any]]:
    def some(**choices: list[Any]) -> dict[str, Any]:
        return {field: value for field, values in choices.items() if (value := rng.choice(values))}

    def place(**more: list[Any]) -> dict[str, Any]:
        return some(Service=["", *names], ServiceSubset=["", "", "", "x", "y"], **more)

    def failover() -> dict[str, Any]:
        targets = [place(Datacenter=["", "dc1", "dc2"], Peer=["", "", "", "p"]) for _ in range(rng.randint(1, 3))]
        return rng.choice([{"Targets": targets}, place(Datacenters=[[], ["dc2"], ["dc1", "dc3"]])])

    name, count = rng.choice(names), rng.choice([1, 2, 4])
    subsets = some(Subsets=[{}, {"x": {}}, {"x": {}, "y": {}}], DefaultSubset=["", "", "x"])
    protocol = rng.choice(["http"] * 5 + ["tcp", "grpc"])
    choices: list[tuple[str, str, dict[str, Any]]] = [
        ("proxy-defaults", "global", {"Config": {"protocol": protocol}}),
        ("service-defaults", name, {"Protocol": protocol, **some(ExternalSNI=["", "sni"])}),
        ("service-router", name, {"Routes": [{"Destination": place()} for _ in range(count)]}),
        ("service-splitter", name, {"Splits": [{"Weight": 100 / count, **place()} for _ in range(count)]}),
        ("service-resolver", name, {**subsets, "Redirect": place(Datacenter=["", "", "dc1", "dc2"], Peer=["", "", "", "p"])}),
        ("service-resolver", name, {**subsets, "Failover": {rng.choice("**xy"): failover() for _ in range(2)}}),
    ]
    return rng.choices(choices, [1, 2, 2, 3, 3, 5])[0]
