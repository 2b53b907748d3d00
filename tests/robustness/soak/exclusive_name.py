"""An exclusive name with a healthy instance on each client, whose holder fails again and again (docs/guides/database-primary.md).

- No answer ever has two instances.
- The name fails over. An answer must not keep a dead holder, or stay empty while an instance is live.
"""

import asyncio
from collections.abc import Collection, Iterator
from time import monotonic
from typing import Final

from .client import Client
from .instances import TTL_SECONDS, Instances
from .judge import MAX_WRONG_SECONDS, PROPAGATION_SECONDS, Judge, Miss

SERVICE: Final = "app-primary"
FAILOVER_SECONDS: Final = 5.0
"""Limit between the events. The guide promises "within seconds", and during an event the limit for any change applies."""
_LOOKUP_SECONDS: Final = 0.5
_TERM_SECONDS: Final = 20.0
"""Mean time until a holder fails."""


class ExclusiveJudge:
    def __init__(self, judge: Judge) -> None:
        self.holders: set[str] = set()
        self._judge = judge
        self._empty_since: dict[str, float] = {}

    def on_answer(self, kind: str, node: str, addresses: Collection[str] | None, sent: float, now: float) -> None:
        kind = f"{kind} of the exclusive name"
        misses = None if addresses is None else self._compare(f"{kind} at {node}", addresses, sent, now)
        self._judge.record(kind, node, misses, sent, now)

    def _compare(self, observer: str, addresses: Collection[str], sent: float, now: float) -> Iterator[Miss]:
        judge, instances = self._judge, self._judge.list_instances(SERVICE)
        self.holders.update(addresses)
        if len(addresses) > 1:
            judge.problems.setdefault(text := f"{observer} returned several instances", now)
            yield Miss(sent, text)
        if addresses or all(judge.find_required_since(each, sent, now) is None for each in instances):
            self._empty_since.pop(observer, None)
        else:
            since = self._empty_since.setdefault(observer, sent)
            yield Miss(since, f"{observer} returned no holder", max_seconds=self._find_limit(since))
        for each in instances:
            if each.address in addresses and each.dead_since + PROPAGATION_SECONDS <= sent:
                text = f"{observer} returned a dead holder on {each.node}"
                yield Miss(each.dead_since, text, sent <= each.undetected_until, self._find_limit(each.dead_since))

    def _find_limit(self, since: float) -> float:
        return FAILOVER_SECONDS if since >= self._judge.calm_since else MAX_WRONG_SECONDS

    def describe(self) -> Iterator[str]:
        yield f"\nholders of the exclusive name: {len(self.holders)}"

    def list_problems(self) -> Iterator[str]:
        if len(self.holders) < 2:
            yield "the exclusive name never failed over"


class Candidate:
    """Application that runs an instance of the name, and looks the name up in each way."""

    def __init__(self, client: Client, judge: ExclusiveJudge) -> None:
        self._client = client
        self._judge = judge
        self._instances = Instances(client, exclusive="true")
        self._instances.start(SERVICE)

    async def run(self) -> None:
        await asyncio.gather(self._instances.serve(), self._look_up())

    async def _look_up(self) -> None:
        client = self._client
        while True:
            await client.pause(_LOOKUP_SECONDS)
            kind, sent = client.rng.choice(("DNS", "HTTP", "cached HTTP")), monotonic()
            addresses = await self._read(kind)
            if client.is_down:
                continue
            self._judge.on_answer(kind, client.node, addresses, sent, monotonic())
            [own] = self._instances.list_running()
            if addresses == {own.instance.address} and client.rng.random() < _LOOKUP_SECONDS / _TERM_SECONDS:
                self._instances.replace(own, client.rng.choice((0, TTL_SECONDS)), reports_failure=True)

    async def _read(self, kind: str) -> set[str] | None:
        if kind == "DNS":
            # In an outage, the agent of a failed holder has no instance left to return.
            return await self._client.resolve(f"{SERVICE}.service.consul", survives_outage=False)
        return await self._client.read_health(SERVICE, "" if kind == "HTTP" else "&cached")
