"""A directory that changes in each *generation*, and that the operator applies with `-prune` (docs/guides/git.md).

- All keys change at once, and a read sees a generation as soon as its `apply` has succeeded.
- The cluster then has exactly the objects of the directory, a dry run finds no difference, and a key outside the scope remains.

The directory also has the query of split.py with its first weights. That module's judge notices if `apply` restores them.
"""

import base64
import json
import random
import shutil
from collections.abc import Iterator, Mapping
from time import monotonic
from typing import Any, Final

import aiohttp

from tests.framework.waiting import until

from . import split
from .client import FAILURES, Client
from .fleet import COMMAND_SECONDS, Fleet
from .judge import Judge, Miss

_PREFIX: Final = "app/config/"
_OTHER_KEY: Final = "app/configuration"
_SCOPE: Final = f"""owns {{
    kv = ["{_PREFIX.rstrip("/")}"]
    policies = ["applied-*"]
    config = ["service-defaults/applied-*"]
    queries = ["{split.NAME}"]
    external = ["shop-*"]
}}"""
_KEYS: Final = 20
_READ_SECONDS: Final = 0.5


def list_keys(generation: int) -> dict[str, str]:
    """Return the keys of a generation. Each one creates a key, deletes one, and changes the others."""
    return {f"{_PREFIX}{number}": str(generation) for number in range(generation, generation + _KEYS)}


class ApplyJudge:
    def __init__(self, judge: Judge) -> None:
        self.begun = self.confirmed = 0
        """Last generation whose `apply` has begun, and the last one whose `apply` has succeeded."""
        self._judge = judge
        self._differences: list[str] = []

    def on_keys(self, node: str, keys: Mapping[str, str] | None, oldest: int, sent: float, now: float) -> None:
        """Judge a read of the keys, which are None after an error. `oldest` is `confirmed` from before the read."""
        misses: list[Miss] | None = None if keys is None else []
        if keys is not None and keys not in list(map(list_keys, range(oldest, self.begun + 1))):
            what = "an old generation" if keys in list(map(list_keys, range(oldest))) else "keys that no generation has"
            self._judge.problems.setdefault(text := f"a read of the applied keys at {node} returned {what}", now)
            misses = [Miss(sent, text)]
        self._judge.record("read of the applied keys", node, misses, sent, now)

    def on_applied(self, found: Mapping[str, object]) -> None:
        """Judge what the cluster has after the `apply` of the last generation."""
        name = f"applied-{self.confirmed}"
        expected = {"dry run": 0, "policies": [name], "entries": [name], "TTL": [f"{self.confirmed}s"], "other key": [_OTHER_KEY]}
        self._differences += [
            f"after apply {self.confirmed}, {what} is {found[what]}, expected {value}"
            for what, value in expected.items()
            if found[what] != value
        ]

    def describe(self) -> Iterator[str]:
        yield f"\ngenerations that apply has written: {self.confirmed}"

    def list_problems(self) -> Iterator[str]:
        yield from self._differences


class AppliedDirectory:
    def __init__(self, fleet: Fleet, judge: ApplyJudge) -> None:
        self._fleet = fleet
        self._judge = judge
        # `init` would take a directory next to its own for that of an agent.
        self._path = fleet.directory / "data/applied"
        fleet.operate("kv", "put", _OTHER_KEY, "outside the scope")

    def apply(self, _rng: random.Random) -> None:
        """Write and apply the next generation."""
        fleet, judge = self._fleet, self._judge
        judge.begun += 1
        if self._path.exists():
            shutil.rmtree(self._path)
        for name, content in _list_files(judge.begun):
            (path := self._path / name).parent.mkdir(parents=True, exist_ok=True)
            path.write_text(content if isinstance(content, str) else json.dumps(content))
        fleet.insist("apply", "-prune", str(self._path))
        judge.confirmed = judge.begun
        dry_run = fleet.insist("apply", "-prune", "-dry-run", str(self._path), statuses=(0, 2))
        judge.on_applied({"dry run": dry_run, **until(self._read_objects, "the applied objects", COMMAND_SECONDS)})

    def _read_objects(self) -> dict[str, object]:
        def read(path: str) -> Any:
            return self._fleet.manage(self._fleet.servers[0], "GET", f"/v1/{path}")

        return {
            "policies": [each["Name"] for each in read("acl/policies") if each["Name"].startswith("applied-")],
            "entries": [each["Name"] for each in read("config/service-defaults")],
            "TTL": [each["DNS"]["TTL"] for each in read("query")],
            "other key": [key for key in read("kv/app/?keys") if key == _OTHER_KEY],
        }


def _list_files(generation: int) -> Iterator[tuple[str, object]]:
    name = f"applied-{generation}"
    yield "apply.hcl", _SCOPE
    yield from ((f"kv/{key}", value) for key, value in list_keys(generation).items())
    yield f"policies/{name}.hcl", 'key "applied" { policy = "read" }'
    yield f"config/{name}.json", {"Kind": "service-defaults", "Name": name, "Protocol": "http"}
    splits = [{"Tags": [tag], "Weight": weight} for tag, weight in zip(split.PARTS, split.FIRST_WEIGHTS, strict=True)]
    query = {"Name": split.NAME, "Service": {"Service": split.NAME, "Splits": splits}, "DNS": {"TTL": f"{generation}s"}}
    yield "queries/shop.json", query
    for tag, addresses in split.PARTS.items():
        for address in addresses:
            node = f"shop-{address.replace('.', '-')}"
            service = {"Service": split.NAME, "Address": address, "Tags": [tag], "Meta": {"generation": str(generation)}}
            yield f"external/{node}.json", {"Node": node, "Address": address, "Service": service}


async def read_keys(client: Client, judge: ApplyJudge) -> None:
    while True:
        await client.pause(_READ_SECONDS)
        oldest, sent = judge.confirmed, monotonic()
        keys: dict[str, str] | None
        try:
            entries, _ = await client.call("GET", f"kv/{_PREFIX}?recurse")
            keys = {entry["Key"]: base64.b64decode(entry["Value"]).decode() for entry in entries}
        except FAILURES as error:
            keys = {} if isinstance(error, aiohttp.ClientResponseError) and error.status == 404 else None
        if not client.is_down:
            judge.on_keys(client.node, keys, oldest, sent, monotonic())
