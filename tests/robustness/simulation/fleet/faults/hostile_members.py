"""Hostile members, which have the directory of one client: the gossip key, and a token for their own node.

They invent and copy names, IDs, addresses and tags, and may pass the connections to their server port on to a real server.
They also send Serf's events, queries and intents, with any Lamport time. Once they are gone, a new agent must be able to join.
The checks allow only these known effects (see also `docs/operations/security-model.md`):

- A member can report others as failed or left, and take the name of an agent that is down. So after a fault of a real agent,
  a node may be missing until the hostile members are gone. Its services still never get another address.
- A member can lower the features of a server that is down, with its name, ID and address.
- A query can change the keys of an agent. `recover` then does what `docs/operations/troubleshooting.md` says.
"""

import asyncio
import base64
import contextlib
import json
import logging
import math
import random
import signal
import uuid
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgpack

from discovery.gossip import keys
from discovery.gossip.lamport import find_max_time
from discovery.gossip.serf_messages import JoinIntent, SerfMessage, UserEventMessage
from discovery.membership.pool import GossipPool, JoinFailed, PoolOptions
from tests.framework.agents import SERF_PORT, SERVER_PORT, fresh_address, time_of_day
from tests.framework.faults.forged_packets import NO_BROADCAST, create_key_queries, create_query, send_packet
from tests.robustness.simulation.fleet.fleet import ROOT_TOKEN, Fleet, Machine, Part
from tests.robustness.simulation.fleet.steps import fault, operation

from .operators import FULL_SYNC_SECONDS, HEALING_SECONDS, list_live_members

_OWN_NAME: Final = "thief"
_OWN_TOKEN: Final = "00000000-0000-4000-8000-000000000004"
_EXTERNAL_NODE: Final = {"Node": "db", "Address": "192.0.2.1", "Service": {"Service": "pay"}}
_MAX_MEMBERS: Final = 3
_LEFT: Final = 3
_TAG_VALUES: Final = {
    "features": ["", "digest"],
    "read_replica": ["1"],
    "nonvoter": ["1"],
    "bootstrap": ["1"],
    "expect": ["1", "7"],
    "ca": ["", "1"],
    "acls": ["0", "1"],
    "dc": ["dc1", "dc1", "dc2"],
    "build": ["0.1.0:", "9.9.9:"],
    "port": ["1", "-1", "99999", "x"],
    "restart": ["1"],
}
_LOG: Final = logging.Logger("hostile", logging.CRITICAL)


class _Member(NamedTuple):
    pool: GossipPool
    relay: asyncio.Server | None


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while data := await reader.read(1 << 16):
            writer.write(data)


async def _relay(server: Machine, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(writer):
        replies, requests = await asyncio.open_connection(server.address, SERVER_PORT)
        await asyncio.gather(_copy(reader, requests), _copy(replies, writer))


async def _stop(member: _Member, *, leaves: bool) -> None:
    if leaves:
        await member.pool.leave()
    await member.pool.stop()
    if member.relay is not None:
        member.relay.close()


class Hostile(Part):
    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._members: list[_Member] = []
        self._own_id = fleet.create_id()
        self._server_ids: set[str] = set()
        self._has_copied_server = False
        """Whether a member has had the name and the address of a server since the cluster was last healthy."""
        self._healthy_state: object = None
        self._has_sent_messages = False
        """Whether Serf's messages were forged since a new agent last joined."""

    def configure(self, machine: Machine) -> None:
        machine.config["services"] = [{"name": "pay", "token": ROOT_TOKEN}]

    def on_start(self, machine: Machine) -> None:
        if machine.is_server:
            self._server_ids.add(machine.config["node_id"])

    def prepare(self) -> None:
        call = partial(self.fleet.call, self.fleet.servers[0], "PUT")
        call("/v1/acl/token", {"SecretID": _OWN_TOKEN, "NodeIdentities": [{"NodeName": _OWN_NAME, "Datacenter": "dc1"}]})
        call("/v1/catalog/register", _EXTERNAL_NODE)

    def close(self) -> None:
        while self._members:
            self.fleet.run(_stop(self._members.pop(), leaves=False))

    # --- Claims ------------------------------------------------------------------------------------------------------

    def _draw_name(self, rng: random.Random, victim: Machine) -> str:
        copies = [victim.name, victim.name.swapcase(), victim.name.swapcase(), victim.config["node_id"], "db", "DB"]
        return str(rng.choice([_OWN_NAME, _OWN_NAME, f"x{rng.randrange(3)}", f"y{rng.randrange(3)}", *copies]))

    def _draw_id(self, rng: random.Random, victim: Machine) -> str:
        copied, invented = victim.config["node_id"], str(uuid.UUID(int=rng.getrandbits(128)))
        return str(rng.choice([self._own_id, invented, invented, copied, copied, copied.upper(), ""]))

    def _draw_tags(self, rng: random.Random, victim: Machine) -> dict[str, str]:
        tags = {"role": rng.choice(["consul", "node"]), "dc": "dc1", "vsn": "2", "port": str(SERVER_PORT)}
        tags |= {name: rng.choice(values) for name, values in _TAG_VALUES.items() if rng.random() < 0.2}
        return tags | {"id": self._draw_id(rng, victim)}

    # --- Steps -------------------------------------------------------------------------------------------------------

    @operation(12)
    def join_as_hostile(self, rng: random.Random) -> None:
        fleet, victim, address = self.fleet, rng.choice(self.fleet.machines), fresh_address()
        if len(self._members) == _MAX_MEMBERS:
            self._end(rng, leaves=rng.random() < 0.5)
        options = PoolOptions(
            name=self._draw_name(rng, victim),
            bind_address=address,
            advertise_address=victim.address if rng.random() < 0.15 else address,
            port=SERF_PORT,
            tags=self._draw_tags(rng, victim),
            keyring=[base64.b64decode(victim.config["encrypt"])],
            merge_check=lambda _: None,
        )
        target = victim if victim.is_server else rng.choice(fleet.servers)
        relayed = target if rng.random() < 0.5 else None
        fleet.note(f"{options.name} joins at {options.advertise_address} with {options.tags}, and relays to {relayed}")
        fleet.has_hostile_members = True
        self._has_copied_server |= (options.name, options.advertise_address) == (target.name, target.address)
        fleet.run(self._join(options, relayed, random.Random(rng.random())))
        self._watch(rng)

    async def _join(self, options: PoolOptions, relayed: Machine | None, rng: random.Random) -> None:
        relay = await asyncio.start_server(partial(_relay, relayed), options.bind_address, SERVER_PORT) if relayed else None
        pool = GossipPool(options, on_event=lambda event: None, rng=rng, log=_LOG)
        await pool.start()
        self._members.append(_Member(pool, relay))
        with contextlib.suppress(JoinFailed):
            await pool.join([machine.address for machine in self.fleet.list_running()])

    @operation(10)
    def change_hostile_tags(self, rng: random.Random) -> bool:
        """Change the tags of a member. Gossip rejects the ID of a live member only in a join."""
        if not self._members:
            return False
        pool, tags = rng.choice(self._members).pool, self._draw_tags(rng, rng.choice(self.fleet.machines))

        async def change() -> None:
            pool.update_tags(tags)

        self.fleet.note(f"{pool.local_member().name} changes its tags to {tags}")
        self.fleet.run(change())
        self._watch(rng)
        return True

    @operation(6)
    def end_hostile(self, rng: random.Random) -> bool:
        if not self._members:
            return False
        self._end(rng, leaves=rng.random() < 0.6)
        self._watch(rng)
        return True

    def _end(self, rng: random.Random, *, leaves: bool) -> None:
        member = self._members.pop(rng.randrange(len(self._members)))
        self.fleet.note(f"{member.pool.local_member().name} {'leaves' if leaves else 'fails'}")
        self.fleet.run(_stop(member, leaves=leaves))

    @operation(4)
    def register_as_hostile(self, rng: random.Random) -> None:
        victim = rng.choice(self.fleet.machines)
        name = _OWN_NAME if rng.random() < 0.7 else self._draw_name(rng, victim)
        body = {"Node": name, "ID": self._draw_id(rng, victim), "Address": "192.0.2.66"}
        response = self.fleet.request(self.fleet.pick(rng), "PUT", "/v1/catalog/register", body, token=_OWN_TOKEN)
        self.fleet.note(f"{_OWN_NAME} registers {body}: {response}")
        self._watch(rng)

    def _send(self, victim: Machine, messages: Sequence[SerfMessage]) -> None:
        async def send() -> None:
            send_packet(victim.address, base64.b64decode(victim.config["encrypt"]), messages)

        self.fleet.note(f"{victim} gets {messages}")
        self._has_sent_messages = True
        self.fleet.run(send())

    @operation(8)
    def send_hostile_messages(self, rng: random.Random) -> None:
        """Send events, queries and join intents, with times up to the limit of the agents and beyond it."""
        victim, limit = rng.choice(self.fleet.machines), find_max_time(time_of_day())
        times = sorted(rng.sample([7, 1 << 32, 1 << 33, 1 << 62, limit, limit + 1000, (1 << 63) - 1, (1 << 64) - 1], 3))
        event = {"ID": rng.choice([self._own_id, "x", 1]), "n": rng.choice(["deploy", [1]]), "nf": rng.choice(["", "(", 1])}
        event_name = rng.choice(["consul:event:deploy", "consul:event:deploy", "discovery:restored", "consul:new-leader"])
        query_name, flags = rng.choice([*keys.OPERATIONS, "_serf_conflict", "_serf_ping", "other"]), rng.randrange(4)
        messages: list[SerfMessage] = []
        for time in times:
            messages += [
                UserEventMessage(time, event_name, msgpack.packb(event)),
                create_query(query_name, time, victim.name.encode(), flags),
                JoinIntent(time, self._draw_name(rng, victim)),
            ]
        self._send(victim, messages)
        self._watch(rng)

    @fault(1)
    def change_keys_as_hostile(self, rng: random.Random) -> None:
        """Give one agent or all of them another key. That may cut them off, so it counts as an outage."""
        fleet, victim = self.fleet, rng.choice(self.fleet.machines)
        operations = (keys.INSTALL, keys.USE, keys.REMOVE)[: rng.choice([1, 2, 3, 3])]
        old, flags = base64.b64decode(victim.config["encrypt"]), rng.choice([0, NO_BROADCAST, NO_BROADCAST])
        fleet.excuse(math.inf)
        fleet.corrupt.update(fleet.servers)
        self._send(victim, create_key_queries(operations, find_max_time(time_of_day() - 1), old, rng.randbytes(32), flags))
        self._watch(rng)

    def _repair_keys(self) -> None:
        """Stop all agents whose keys differ from `encrypt`, delete their keyring files, and start them."""
        fleet = self.fleet
        # The queries are no longer passed on after this time.
        fleet.sleep(10)
        files = {machine: machine.data_dir / "serf" / "local.keyring" for machine in fleet.machines}
        changed = [each for each, file in files.items() if json.loads(file.read_bytes()) != [each.config["encrypt"]]]
        for stopped in [fleet.stop(machine, signal.SIGTERM) for machine in changed]:
            files[stopped.machine].unlink()
            fleet.end_fault(stopped)

    def recover(self) -> None:
        """End the attack. An agent whose name was taken while it was down may need a full sync."""
        fleet = self.fleet
        if fleet.has_hostile_members:
            fleet.patient_until = max(fleet.patient_until, fleet.now() + FULL_SYNC_SECONDS * fleet.has_had_outage)
        while self._members:
            fleet.run(_stop(self._members.pop(), leaves=True))
        fleet.has_hostile_members = False
        if self._has_sent_messages:
            self._repair_keys()

    # --- Checks ------------------------------------------------------------------------------------------------------

    def _watch(self, rng: random.Random) -> None:
        """Give a step time to take effect, and check the result. Autopilot needs 20 seconds to demote a voter."""
        fleet = self.fleet
        fleet.sleep(rng.choices([0.1, 1, 3, 25], [4, 4, 2, 0.3])[0])
        if running := [each for each in fleet.list_running() if each.is_server]:
            self._check_addresses(server := rng.choice(running))
            self._check_features(server)
        if not fleet.has_had_outage:
            state = self._read_state()
            assert state == self._healthy_state, f"instances or servers have changed from {self._healthy_state} to {state}"

    def _read(self, server: Machine, path: str) -> Any:
        """Return the response from the state of a server, or None if a fault prevents it."""
        response = self.fleet.request(server, "GET", f"/v1/{path}?stale", timeout=1)
        assert response.status == 200 or self.fleet.has_had_outage, f"{path} on {server}: {response}"
        return response.json() if response.status == 200 else None

    def _check_addresses(self, server: Machine) -> None:
        machines = [*self.fleet.machines, *self.fleet.retired]
        addresses = {each.name.lower(): each.address for each in machines} | {"db": _EXTERNAL_NODE["Address"]}
        for service in ("pay", "consul"):
            for each in self._read(server, f"catalog/service/{service}") or ():
                assert each["Address"] == addresses.get(each["Node"].lower()), f"{service} has a hostile instance: {each}"
        for peer in (self._read(server, "operator/raft/configuration") or {"Servers": ()})["Servers"]:
            assert peer["ID"] in self._server_ids, f"the Raft configuration has a hostile server: {peer}"
            assert peer["Address"].partition(":")[0] in addresses.values(), f"a server has a hostile address: {peer}"

    def _check_features(self, server: Machine) -> None:
        if self.fleet.has_had_outage and self._has_copied_server:
            return
        response = self.fleet.request(server, "GET", "/v1/operator/state/comparison", timeout=1)
        assert b"is not available" not in response.body, f"a feature is switched off on {server}: {response}"
        assert response.status == 200 or self.fleet.has_had_outage, f"a feature fails on {server}: {response}"

    def _read_state(self) -> object:
        """Return the instances and the servers. The index shows if an instance was removed and has been registered again."""
        read = partial(self.fleet.call, self.fleet.servers[0], "GET")
        instances = [each for service in ("pay", "consul") for each in read(f"/v1/catalog/service/{service}")]
        peers = read("/v1/operator/raft/configuration")["Servers"]
        return (
            sorted((each["ServiceName"], each["Node"], each["ID"], each["Address"], each["CreateIndex"]) for each in instances),
            sorted((each["Node"], each["ID"], each["Address"], each["Voter"]) for each in peers),
        )

    def check_converged(self) -> None:
        fleet = self.fleet
        self._check_addresses(fleet.servers[0])
        for service, machines in (("pay", fleet.machines), ("consul", fleet.servers)):
            entries = fleet.call(fleet.machines[-1], "GET", f"/v1/health/service/{service}?passing")
            found = {entry["Node"]["Node"].lower() for entry in entries}
            expected = {each.name.lower() for each in machines} | ({"db"} if service == "pay" else set())
            assert expected <= found, f"{service} does not pass on {expected - found}"

    def _check_new_agent(self) -> None:
        """Check that a new agent joins, and that its event, its keyring query and its leave reach all agents."""
        fleet = self.fleet
        new = fleet.add_machine(is_server=False)
        fleet.start(new)
        names = sorted(each.name for each in fleet.machines)

        def check_members() -> None:
            for machine in fleet.machines:
                assert list_live_members(fleet, machine) == names, f"{machine} does not have the members {names}"

        def check_event() -> None:
            for machine in fleet.machines:
                assert fleet.call(machine, "GET", f"/v1/event/list?name={new.name}"), f"{machine} lacks the event of {new}"

        def check_left() -> None:
            for machine in fleet.machines:
                statuses = {each["Name"]: each["Status"] for each in fleet.call(machine, "GET", "/v1/agent/members")}
                assert statuses[new.name] == _LEFT, f"{machine} has not seen {new} leave: {statuses}"

        fleet.retry(check_members, HEALING_SECONDS)
        for server in fleet.servers:
            # Joins are rejected until gossip forgets a hostile member that has copied an ID.
            fleet.retry(partial(fleet.call, new, "PUT", f"/v1/agent/join/{server.address}"), HEALING_SECONDS)
        fleet.retry(lambda: fleet.call(new, "PUT", f"/v1/event/fire/{new.name}"), 10)
        fleet.retry(check_event, HEALING_SECONDS)
        fleet.retry(lambda: fleet.call(new, "GET", "/v1/operator/keyring?local-only=true"), HEALING_SECONDS)
        fleet.machines.remove(new)
        fleet.retired.append(new)
        fleet.call(new, "PUT", "/v1/agent/leave", timeout=60)
        new.wait(120)
        fleet.retry(check_left, HEALING_SECONDS)

    def check_history(self) -> None:
        if self._has_sent_messages:
            self._has_sent_messages = False
            self._check_new_agent()
        self._healthy_state, self._has_copied_server = self._read_state(), False
