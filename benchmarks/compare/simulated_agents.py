"""Hundreds of client agents in one event loop, built from the agent's own classes.

Each has a `ClientMode`, `LocalState`, `Syncer`, `DnsServer` and `CommandReceiver`, so its subscriptions, retries, full syncs and
joins are the real ones. Gossip is simulated. To save CPU time, one stand-in replaces the instances in each reply.
"""

import asyncio
import contextlib
import errno
import gc
import itertools
import logging
import random
import time
import uuid
from collections import Counter, deque
from collections.abc import Container, Iterator, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple, cast
from unittest.mock import patch

import msgspec
from dnslib import DNSRecord
from msgspec.structs import asdict, replace
from tests.framework.agents import Agent as RealAgent

from discovery.base.errors import DiscoveryError, RequestFailed
from discovery.client.server_contact import ContactHooks
from discovery.config.load import Sources, load
from discovery.daemon import settings
from discovery.daemon.agent import Agent
from discovery.daemon.certificates import Certificates, read_certificates
from discovery.daemon.client_mode import ClientMode
from discovery.daemon.dns_lookups import LookupDelegate, describe_agent
from discovery.daemon.gossip.retry_join import Goal, stay_joined
from discovery.dns.server import DnsServer
from discovery.features import FEATURES
from discovery.features.agent_commands.agent import CommandReceiver
from discovery.gossip.suspicion import suspicion_timeout
from discovery.local.anti_entropy import Syncer
from discovery.local.services import LocalState
from discovery.model import records
from discovery.model.agent import permit_all
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.feature import Schema
from discovery.model.rpc import methods, requests
from discovery.model.server_members import SYNCED_TAG
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import BackgroundTasks, Pacing, follow
from discovery.tasks.scheduler import WorkScheduler
from discovery.telemetry import Metrics
from discovery.transport.dialer import Dialer
from discovery.transport.rpc import client
from discovery.transport.rpc.long_messages import decode_message
from discovery.wire import go_msgpack, msgpack_rpc

from .simulated_gossip import NAME_PREFIX, RealMember, RelayingPool, get_address

WATCHED_SERVICES = 5
SESSION_TTL_SECONDS = 15
CURRENT_SECONDS = 4
"""Time within which a change must reach an agent."""
RPC_PREFIX = "RPC "
_STARTING_AGENTS = 32
_NEXT_JOIN_SECONDS = 0.3
"""Time after which a join tries the next address too."""
_STAND_IN = records.CheckServiceNode(
    node=records.Node(node="any", address="192.0.2.1"), service=records.NodeService(id="any", service="any"), checks=[]
)


class Workload(NamedTuple):
    agents: int
    members: int
    """Size of the gossip pool. The members beyond `agents` only gossip."""
    scaled_size: int
    """Size of the pool by which the agents scale their intervals."""
    instances: int
    lookups_per_second: float
    changes_per_second: float

    @property
    def zone(self) -> range:
        """Numbers of the members that fail together: every fifth, up to 1,000. None of them holds a lock."""
        return range(1, self.members, 5)[:1000]

    @property
    def extra_suspicion_seconds(self) -> float:
        """Result of `Swim.extra_suspicion_seconds` in a pool of `scaled_size`, with the default timing."""
        return max(0.0, suspicion_timeout(4, self.scaled_size, 1.0) - suspicion_timeout(4, 100, 1.0))


class FleetSample(NamedTuple):
    """State of the agents, and what has happened since the previous sample."""

    counts: Counter[str]
    current_share: float
    """Share of the agents whose views are all confirmed, and have every change that is `CURRENT_SECONDS` old."""
    late_sessions: int
    """Number of sessions that were not renewed within their TTL."""
    lag_seconds: float


def ignore_error(_error: DiscoveryError, _pause_seconds: float) -> None:
    """Let `follow` retry."""


def _define_head(reply_type: type[msgspec.Struct]) -> type[msgspec.Struct]:
    """Return a type that decodes a reply without its instances."""
    kept = [each for each in msgspec.structs.fields(reply_type) if each.name not in ("nodes", "removed")]
    fields = [(each.name, each.type, getattr(reply_type(), each.name)) for each in kept]
    return msgspec.defstruct("Head", fields, rename={each.name: each.encode_name for each in kept})


@contextlib.contextmanager
def share_process(counts: Counter[str], closed_hosts: Container[str]) -> Iterator[None]:
    """Patch the agent's code so that many agents can share a process, and count their requests and connection attempts.

    Connections to `closed_hosts` are refused.
    """
    decode, encode_request, dial = go_msgpack.decode, msgpack_rpc.encode_request, Dialer.dial
    update_head, read_head = _define_head(requests.ServiceUpdate), _define_head(requests.IndexedCheckServiceNodes)

    def decode_update(body: bytes, reply_type: type[Any]) -> Any:
        if reply_type is not requests.ServiceUpdate:
            return decode(body, reply_type)
        head = asdict(decode(body, update_head))
        # The instances are in the parts without an index. A view needs one, or its successor would not inherit the cursor.
        return requests.ServiceUpdate(**head, nodes=[] if head["index"] else [_STAND_IN])

    async def decode_reply(body: bytes, reply_type: type[Any]) -> Any:
        if reply_type is not requests.IndexedCheckServiceNodes:
            return await decode_message(body, reply_type)
        return requests.IndexedCheckServiceNodes(**asdict(decode(body, read_head)), nodes=[_STAND_IN])

    def count_request(number: int, method: str, *rest: Any) -> Any:
        counts[RPC_PREFIX + method] += 1
        return encode_request(number, method, *rest)

    async def count_dial(dialer: Dialer, address: str, *arguments: Any, **keywords: Any) -> Any:
        if address.rpartition(":")[0] in closed_hosts:
            counts["refused dials"] += 1
            await asyncio.sleep(0)
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        counts["dials"] += 1
        return await dial(dialer, address, *arguments, **keywords)

    logging.getLogger("discovery").setLevel(logging.ERROR)
    with (
        patch.object(go_msgpack, "decode", decode_update),
        patch.object(client, "decode_message", decode_reply),
        patch.object(msgpack_rpc, "encode_request", count_request),
        patch.object(Dialer, "dial", count_dial),
        # A real agent has an event loop of its own, and a garbage collection does not pause all agents at once.
        patch.object(WorkScheduler, "has_time", lambda *_, **__: True),
        contextlib.ExitStack() as cleanup,
    ):
        cleanup.callback(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(20_000, 10, 2**31 - 1)
        yield


class SimulatedAgent:
    """Client agent with its applications. It watches `web`, four small services and a key, and every fifth holds a session.

    Its attributes are the part of `Agent` that `CommandReceiver` and the coordinate updates use.
    """

    def __init__(self, fleet: Fleet, number: int) -> None:
        self.number, self.rng, self.tasks = number, random.Random(), BackgroundTasks()
        self._fleet, self._node_id = fleet, str(uuid.UUID(int=number + 1))
        address, metrics, pool = get_address(number), fleet.metrics, fleet.pool
        self.options = options = replace(
            fleet.options,
            node_name=f"{NAME_PREFIX}{number}",
            advertise_addr=address,
            tagged_addresses=dict.fromkeys(fleet.options.tagged_addresses, address),
        )
        self.tokens = tokens = settings.token_slots(options)
        tokens.dns = fleet.dns_token
        self.gossip = SimpleNamespace(
            servers=pool.servers.values,
            cluster_size=lambda: fleet.workload.scaled_size,
            lan=SimpleNamespace(coordinate=lambda: records.Coordinate(vec=[0.0001] * 8, error=0.2, height=0.00001)),
        )
        hooks = ContactHooks(
            is_suspect=pool.suspects.__contains__,
            count_members=self.gossip.cluster_size,
            extra_suspicion_seconds=lambda: fleet.workload.extra_suspicion_seconds,
            create_report=self._create_report,
            request_sync=lambda: self.syncer.request_full_sync(),
        )
        self.mode = mode = ClientMode(
            options,
            pool.servers.values,
            access=settings.access_options(options, tokens),
            tls=fleet.certificates.rpc,
            metrics=metrics,
            rng=self.rng,
            on_new_server=hooks.request_sync,
            contact_hooks=hooks,
        )
        self.delegate = mode.delegate
        # The servers limit the connections from one address.
        self.delegate.dialer._bind_address = address
        local_settings = settings.local_settings(options, fleet.certificates.checks(), tokens)
        self.local = LocalState(local_settings, self.delegate, data_dir=None, rng=self.rng)
        self.syncer: Syncer = Syncer(
            self.local,
            self.delegate,
            settings.node_identity(options, self._node_id),
            tokens=tokens,
            cluster_size=self.gossip.cluster_size,
            check_update_interval=options.check_update_interval,
            on_synced=self._report_sync,
            find_removal_refusal=lambda _: None,
            metrics=metrics,
            rng=self.rng,
        )
        self._dns = DnsServer(
            LookupDelegate(mode),
            settings.dns_options(options, tokens),
            self.rng,
            node_name=options.node_name,
            metrics=metrics,
            records=mode.records,
            agent=describe_agent(options, mode, self.local),
        )
        self._goal = Goal(mode.find_missing_servers, lambda: False, asyncio.Event())
        self._small_services = max(WATCHED_SERVICES - 1, fleet.workload.agents // 5)
        self._watched = ["web", *(f"app-{each}" for each in self.rng.sample(range(self._small_services), WATCHED_SERVICES - 1))]
        self.rng.shuffle(self._watched)
        self._queries = itertools.cycle([bytes(DNSRecord.question(f"{name}.service.consul").pack()) for name in self._watched])
        self._is_in_pool = self._knows_pool = False
        self.has_synced = asyncio.Event()
        self.renewed_at: float | None = None

    async def start(self, *, is_in_pool: bool) -> None:
        """Start the agent. With `is_in_pool`, it skips its first join."""
        self._is_in_pool = self._knows_pool = is_in_pool
        await self.mode.start()
        for server in self._fleet.pool.servers.values():
            self.on_server_changed(server)
        self.local.start([], [])
        for offset in range(2):
            name = f"app-{(self.number // 5 * 2 + offset) % self._small_services}"
            self._register(name, name, records.PASSING)
        for service_id in self._fleet.instances[self.number]:
            self._register("web", service_id, records.PASSING)
        self.syncer.start()
        self.tasks.spawn(CommandReceiver(cast(Agent, self)).run())
        self.tasks.spawn(Agent._send_coordinates(cast(Agent, self)))
        self.tasks.spawn(follow(self._read_key, Pacing(), ignore_error))
        self.tasks.spawn(self._stay_joined())
        if self.number % 5 == 0:
            self.tasks.spawn(self._hold_session())

    async def stop(self) -> None:
        await self.tasks.cancel_all()
        await self._dns.stop()
        await self.syncer.stop()
        await self.local.close()
        await self.mode.stop()

    def on_server_changed(self, server: RealMember) -> None:
        self.mode.on_member_changed(server)
        self._goal.changed.set()

    def set_dns_token(self, secret: str) -> None:
        """Do what `Agent.set_token` does."""
        self.tokens.dns = secret
        self._dns.reconfigure(settings.dns_options(self.options, self.tokens))

    async def subscribe(self) -> None:
        """Start the views with blocking queries, which unlike lookups need no forwarded read before."""
        for name in self._watched:
            request = requests.ServiceSpecificRequest(
                service_name=name, token=self.tokens.dns_token, min_query_index=1, max_query_time=Nanoseconds(10**8)
            )
            with contextlib.suppress(DiscoveryError):
                await self.delegate.call(methods.HEALTH_SERVICE_NODES, request)

    def read_view_indexes(self) -> dict[str, int]:
        """Return the index of each confirmed view, by service."""
        views = self.delegate.subscriptions.views.values()
        return {view.key.name: view.index for view in views if view.contact.unconfirmed_since is None and not view.is_retired}

    def look_up(self, kind: str) -> None:
        """Make a DNS lookup, and count it under `kind` when it has finished."""

        def count(response: bytes) -> None:
            has_answer = len(response) > 7 and not response[3] & 15 and response[7] > 0
            self._fleet.counts[kind] += 1
            self._fleet.counts[f"{kind} failed"] += not has_answer

        query = next(self._queries)
        if cached := self._dns.find_cached_response(query, "127.0.0.1", time.monotonic(), tcp=False):
            count(cached)
        else:
            self._dns.handle_query(query, "127.0.0.1", count, tcp=False)

    def toggle_check(self) -> None:
        for service_id in self._fleet.instances[self.number][:1]:
            if entry := self.local.check_entries.get(f"service:{service_id}"):
                status = records.WARNING if entry.check.status == records.PASSING else records.PASSING
                self.local.update_ttl(entry.check.check_id, status, f"checked at {time.time()}", may_write=lambda _: True)

    async def replace_instance(self, position: int, delay_seconds: float) -> None:
        """Register a new instance of `web`, which passes its check two seconds later and then replaces the old one."""
        await asyncio.sleep(delay_seconds)
        instances = self._fleet.instances[self.number]
        stem, _, version = instances[position].rpartition("-")
        successor = f"{stem}-{int(version) + 1}"
        self._register("web", successor, records.CRITICAL)
        await asyncio.sleep(2)
        self.local.update_ttl(f"service:{successor}", records.PASSING, "200 OK", may_write=lambda _: True)
        self.local.remove_service(instances[position])
        instances[position] = successor

    def _register(self, name: str, service_id: str, status: str) -> None:
        check = CheckSpec(ttl=type(CheckSpec().ttl).from_seconds(86400), status=status)
        self.local.add_service(
            ServiceSpec(name=name, id=service_id, port=8000, tags=["v1", "production"], meta={"version": "1.2.3"}, check=check),
            permit=permit_all,
        )

    def _report_sync(self, failed_at: int) -> None:
        self.has_synced.set()
        self.tasks.spawn(self.mode.records.cluster.record_sync())
        if failed_at:
            self._fleet.pool.set_tag(self.number, SYNCED_TAG, str(failed_at))

    def _create_report(self, server_id: str) -> requests.LivenessReport:
        return requests.LivenessReport(
            server_id=server_id,
            node=self.options.node_name,
            node_id=self._node_id,
            token=self.tokens.node_token,
            synced=int(self._fleet.pool.own_tags[self.number].get(SYNCED_TAG, 0)),
        )

    async def _stay_joined(self) -> None:
        await stay_joined(
            self._join,
            self._fleet.join_addresses,
            self._goal,
            cluster="LAN",
            interval=self.options.retry_interval,
            max_attempts=0,
            jitter=partial(self.rng.uniform, 0.8, 1.2),
        )

    async def _join(self, addresses: Sequence[str], is_rejoin: bool) -> int:
        if self._is_in_pool:
            self._is_in_pool = False
            return 1
        self._fleet.counts["join attempts"] += 1
        attempts = []
        async with asyncio.TaskGroup() as tasks:
            for address in addresses:
                attempts.append(tasks.create_task(self._join_server(address, is_rejoin)))
                await asyncio.wait(attempts[-1:], timeout=_NEXT_JOIN_SECONDS)
        contacted = sum(attempt.result() for attempt in attempts)
        if not contacted:
            raise RequestFailed("no server responded")
        return contacted

    async def _join_server(self, address: str, is_rejoin: bool) -> bool:
        pool, counts = self._fleet.pool, self._fleet.counts
        if address in self._fleet.closed_hosts:
            return False
        try:
            if is_rejoin and self._knows_pool:
                counts["short push/pulls"] += 1
                if await pool.exchange_records(self.number, address):
                    return True
            counts["full push/pulls"] += 1
            await pool.join(self.number, address, knows_pool=self._knows_pool)
            self._knows_pool = True
        except OSError:
            return False
        return True

    async def _read_key(self, index: int) -> int:
        request = requests.KeyRequest(key=f"config/{self.number % 100}", token=self.tokens.default, min_query_index=index)
        return (await self.delegate.call(methods.KVS_GET, request)).index

    async def _hold_session(self) -> None:
        """Renew a session at half of its TTL, and every second after an error, as Consul's Go client does."""
        token, datacenter = self.tokens.default, self.options.datacenter
        session = records.Session(node=self.options.node_name, ttl=f"{SESSION_TTL_SECONDS}s")
        creation = requests.SessionRequest(op="create", session=session, token=token, datacenter=datacenter)
        session_id = ""
        await self.has_synced.wait()
        while True:
            renewal = requests.SessionSpecificRequest(session_id=session_id, token=token, datacenter=datacenter)
            try:
                if session_id and not (await self.delegate.call(methods.SESSION_RENEW, renewal)).sessions:
                    self._fleet.counts["locks lost"] += 1
                    session_id = ""
                session_id = session_id or await self.delegate.call(methods.SESSION_APPLY, creation)
            except DiscoveryError:
                await asyncio.sleep(1)
            else:
                self.renewed_at = time.monotonic()
                await asyncio.sleep(SESSION_TTL_SECONDS / 2)


class Fleet:
    """Simulated agents and their gossip pool. All coroutines must run in one event loop, inside `share_process`.

    `hcl` is the agents' configuration, `tags` are their gossip tags, and `voters` are the servers of their `retry_join`.
    """

    def __init__(self, workload: Workload, hcl: str, tags: dict[str, str], voters: Sequence[RealAgent]) -> None:
        loaded = load(FEATURES, Sources(fragments=(hcl, 'data_dir = "unused" bind_addr = "127.0.0.1"')))
        self.workload, self.options, self.certificates = workload, loaded.options, Certificates(read_certificates(loaded))
        self.dns_token = self.options.acl.tokens.dns
        self.join_addresses = [server.address for server in voters]
        self.metrics = Metrics(
            prefix="consul", host="", node="simulated", datacenter="dc1", version="", of_features=Schema(FEATURES).metrics
        )
        self.pool = RelayingPool(
            tags, on_server_changed=self._on_server, on_restore=self._on_restore, on_refuted=self._on_refuted
        )
        self.instances = [
            [f"web-{each}-0" for each in range(number, workload.instances, workload.agents)] for number in range(workload.agents)
        ]
        """IDs of the instances of `web`, by the number of their agent."""
        self.counts: Counter[str] = Counter()
        self.is_outage = False
        """Whether no server is running. Lookups that start meanwhile are counted separately."""
        self.closed_hosts: set[str] = set()
        """Addresses of the servers that refuse the agents' connections."""
        self._agents: dict[int, SimulatedAgent] = {}
        self._tasks = BackgroundTasks()
        self._lag_seconds = 0.0
        self._metric_totals: Counter[str] = Counter()
        self._indexes = deque([(0.0, 0)])
        """Recent times, with the highest index of `web` that an agent had then."""

    async def start(self) -> None:
        """Start the agents and their load. All register before the first subscribes, so that none receives these changes."""
        starting = asyncio.Semaphore(_STARTING_AGENTS)

        async def register(number: int) -> None:
            async with starting:
                await (await self._start_agent(number, is_in_pool=True)).has_synced.wait()

        async def subscribe(agent: SimulatedAgent) -> None:
            async with starting:
                await agent.subscribe()

        await asyncio.gather(*map(register, range(self.workload.agents)))
        await asyncio.gather(*map(subscribe, self._agents.values()))
        self._tasks.spawn(self._look_up())
        if self.workload.changes_per_second:
            self._tasks.spawn(self._change_checks())

    async def close(self) -> None:
        await self._tasks.cancel_all()
        await self.pool.close()
        await asyncio.gather(*(agent.stop() for agent in self._agents.values()))

    async def take_sample(self) -> FleetSample:
        now = time.monotonic()
        views = [agent.read_view_indexes() for agent in self._agents.values()]
        self._indexes.append((now, max(each.get("web", 0) for each in views)))
        while self._indexes[1][0] <= now - CURRENT_SECONDS:
            self._indexes.popleft()
        # A restore can lower the index.
        due_index = min(self._indexes[0][1], self._indexes[-1][1])
        current = sum(len(each) == WATCHED_SERVICES and each["web"] >= due_index for each in views)
        late = sum(now - (agent.renewed_at or now) > SESSION_TTL_SECONDS for agent in self._agents.values())
        totals = Counter(snapshots=int(self.metrics.client_view_snapshots.total), stale=int(self.metrics.dns_stale_queries.total))
        sample = FleetSample(self.counts + (totals - self._metric_totals), current / len(views), late, self._lag_seconds)
        self.counts.clear()
        self._metric_totals, self._lag_seconds = totals, 0.0
        return sample

    async def set_dns_token(self, secret: str) -> None:
        self.dns_token = secret
        for agent in list(self._agents.values()):
            agent.set_dns_token(secret)
            await asyncio.sleep(0)

    async def deploy(self, count: int, seconds: float) -> None:
        """Replace `count` instances of `web`, at random times within `seconds`."""
        places = [(agent, position) for agent in self._agents.values() for position in range(len(self.instances[agent.number]))]
        chosen = random.sample(places, count)
        await asyncio.gather(*(agent.replace_instance(position, random.uniform(0, seconds)) for agent, position in chosen))

    async def fail_zone(self) -> None:
        """Stop the members of the zone. Return when gossip starts to report them as failed."""
        zone = self.workload.zone
        await asyncio.gather(*[self._agents.pop(number).stop() for number in zone if number in self._agents])
        self.pool.fail_members(zone)

    async def restart_zone(self) -> None:
        self.pool.revive_members()
        for number in self.workload.zone:
            if number < self.workload.agents:
                await self._start_agent(number, is_in_pool=False)
                await asyncio.sleep(0)

    async def _start_agent(self, number: int, *, is_in_pool: bool) -> SimulatedAgent:
        agent = SimulatedAgent(self, number)
        await agent.start(is_in_pool=is_in_pool)
        self._agents[number] = agent
        return agent

    def _on_server(self, server: RealMember) -> None:
        for agent in self._agents.values():
            agent.on_server_changed(server)

    def _on_restore(self) -> None:
        for agent in self._agents.values():
            agent.syncer.request_full_sync()

    def _on_refuted(self, number: int) -> None:
        if agent := self._agents.get(number):
            agent.syncer.confirm_registration()

    async def _look_up(self) -> None:
        numbers, pause_seconds = itertools.cycle(range(self.workload.agents)), 0.05
        due, previous = 0.0, time.monotonic()
        while True:
            await asyncio.sleep(pause_seconds)
            now = time.monotonic()
            self._lag_seconds = max(self._lag_seconds, now - previous - pause_seconds)
            count, due = divmod(due + (now - previous) * self.workload.lookups_per_second * self.workload.agents, 1)
            previous = now
            for number in itertools.islice(numbers, int(count)):
                if agent := self._agents.get(number):
                    agent.look_up("outage lookups" if self.is_outage else "lookups")

    async def _change_checks(self) -> None:
        # The instances of the zone keep passing, so that only its failure removes them from the answers.
        numbers = [number for number, own in enumerate(self.instances) if own and number not in self.workload.zone]
        while True:
            await asyncio.sleep(1 / self.workload.changes_per_second)
            self._agents[random.choice(numbers)].toggle_check()
