"""Rules for the services that users register. The leader checks them before the log, and the store checks none.

`find_problems` lists the rules for all paths: single and bulk registrations, transactions, the sync of agents, and the leader's
own writes. docs/changing-formats.md shows how to change one.

Each rule looks at one service alone, so two writes at the same moment cannot break it together. The limits that add up several
rows count the writes in progress (`server.execution.sizes.RepeatedData`).
"""

from collections.abc import Iterator
from enum import Enum, auto
from typing import Final

from msgspec.structs import replace

from discovery.model import commands as c
from discovery.model.capabilities import CapabilityUnavailable
from discovery.model.errors import InvalidRequest, RequestFailed
from discovery.model.problems import Problem, refuse_added
from discovery.model.records import NodeService
from discovery.model.requests import RegisterManyResponse, TxnError, TxnOp
from discovery.model.service_rules import (
    find_default_port,
    find_service_mistakes,
    format_errors,
    validate_address,
    validate_mesh_service,
    validate_metadata,
    validate_ports,
)
from discovery.model.support import find_service_gaps, list_protections
from discovery.server.replication.replica import Replica
from discovery.state.old_rules import registrations as old_rules
from discovery.state.services import ServiceChecks
from discovery.state.store import StateStore
from discovery.state.txn import TxnOutcome

from .rollback import can_roll_back, end_rollback


class Rules(Enum):
    """Group of rules. As in Consul, registrations and transactions report the groups in different orders and forms."""

    PORTS = auto()
    MESH = auto()
    IDENTITY = auto()
    META = auto()
    MISTAKES = auto()
    PROTECTIONS = auto()


def find_problems(rules: Rules, node: str, service: NodeService) -> Iterator[Problem]:
    """Yield the problems of a service under one group of rules."""
    if rules is Rules.PORTS and service.ports:
        if texts := list(validate_ports(service.ports)):
            yield Problem(format_errors(texts))
        if service.port not in (0, port := find_default_port(service.ports)):
            yield Problem(f"Port {service.port} differs from the default port {port} in Ports. Set only one of the two fields.")
    elif rules is Rules.MESH and service.kind:
        if texts := list(_validate_mesh(service)):
            yield Problem(format_errors(texts))
    elif rules is Rules.IDENTITY:
        if service.id and not service.service:
            yield Problem("Must provide service name (Service.Service) when service ID is provided")
        if text := validate_address(service.address):
            yield Problem(text)
    elif rules is Rules.META and service.meta:
        for text in validate_metadata(service.meta, service.kind):
            yield Problem(f"Invalid Service Meta for node {node} and serviceID {service.id or service.service}: {text}")
    elif rules is Rules.MISTAKES:
        yield from map(Problem, (*_validate_mesh(service), *find_service_mistakes(service)))
    elif rules is Rules.PROTECTIONS:
        yield from list_protections(find_service_gaps(service))


def _validate_mesh(service: NodeService) -> Iterator[str]:
    port = service.port or find_default_port(service.ports)
    return validate_mesh_service(service.kind, port, service.proxy, service.connect, service.socket_path)


def require_valid(node: str, service: NodeService, *groups: Rules) -> None:
    """Raise `InvalidRequest` for the first problem of a service, even if the stored instance has it too."""
    for rules in groups:
        for problem in find_problems(rules, node, service):
            raise problem.error(problem.text)


def refuse_new(store: StateStore, node: str, service: NodeService, rules: Rules) -> None:
    """Raise `InvalidRequest` for the first problem of a service that the stored instance does not have."""

    def find_stored() -> Iterator[Problem]:
        if (stored := store.catalog.find_service(node, service.id or service.service)) is not None:
            yield from find_problems(rules, node, stored)

    refuse_added(find_problems(rules, node, service), find_stored())


_LAST_CHECKS: Final = ServiceChecks(
    lambda _service: None, lambda node, service: require_valid(node, service, Rules.META), lambda _service: None
)
"""Checks of a registration whose errors come after those of its node."""
_TRANSACTION_CHECKS: Final = ServiceChecks(
    lambda service: require_valid("", service, Rules.IDENTITY),
    _LAST_CHECKS.before_lookup,
    lambda service: require_valid("", service, Rules.PORTS),
)


class Admission:
    """Last step of the admission of one command. Add each of its services, then call `prepare`, and then `decide`.

    Most commands break no current or old rule, and are admitted without a look at the state. Any other is first tried in the
    leader's store. So a refusal also has the errors that depend on the state, in Consul's order, and a write that fails anyway
    does not end the rollback.
    """

    def __init__(self, replica: Replica, store: StateStore) -> None:
        self._replica, self._store = replica, store
        self._errors: list[TxnError] = []
        self._old_refusal = ""

    def add_registration(self, node: str, service: NodeService | None, position: int = 0) -> None:
        """Add the service of a registration that has passed all groups of rules except `META`."""
        if service is not None:
            self._add(position, node, service, _LAST_CHECKS, old_rules.FOR_REGISTRATIONS, is_stored=True)

    def add_operation(self, op: TxnOp, position: int) -> None:
        """Add an operation of a transaction."""
        if op.service is not None and op.service.verb != "get" and op.kv is None and (op.node is None or op.node.verb == "get"):
            is_stored = op.node is None and op.service.verb in ("set", "cas")
            node, service = op.service.node, op.service.service
            self._add(position, node, service, _TRANSACTION_CHECKS, old_rules.FOR_TRANSACTIONS, is_stored=is_stored)

    def _add(
        self, position: int, node: str, service: NodeService, checks: ServiceChecks, old: ServiceChecks, *, is_stored: bool
    ) -> None:
        if error := checks.find_error(node, service, is_stored=is_stored):
            self._errors.append(TxnError(op_index=position, what=error))
        elif error := old.find_error(node, service, is_stored=is_stored):
            self._old_refusal = f'release 0.4.0 refuses the service "{service.id or service.service}" ({" ".join(error.split())})'

    @property
    def is_refused(self) -> bool:
        return bool(self._errors)

    async def prepare(self) -> None:
        """Wait until the store can be used for a trial, if one is needed. Raises `NoLeader`."""
        if self._errors or self._old_refusal:
            await self._replica.read_barrier()
            await self._replica.finish_entry()

    def decide(self, command: c.Register | c.RegisterMany | c.Txn) -> list[TxnError]:
        """Return the errors of a command. If there are none, propose it without an `await` in between.

        Raises `CapabilityUnavailable`, `NoLeader`, and the `RequestFailed` of a command that fails as a whole.
        """
        if not self._errors and not (self._old_refusal and can_roll_back(self._store)):
            return []
        result = self._store.try_catalog_write(command, _TRANSACTION_CHECKS if isinstance(command, c.Txn) else _LAST_CHECKS)
        if errors := (result.errors if isinstance(result, TxnOutcome | RegisterManyResponse) else None) or self._errors:
            return errors
        try:
            end_rollback(self._replica, command)
        except CapabilityUnavailable as error:
            raise RequestFailed(f"{self._old_refusal}; {error.text}", kind=error.kind) from None
        return []

    async def admit(self, command: c.Register) -> c.Register:
        """Return a registration as an admitted command, to be proposed at once. Raises `RequestFailed` and `NoLeader`."""
        await self.prepare()
        if errors := self.decide(command):
            raise InvalidRequest(f"failed inserting service: {errors[0].what}")
        return replace(command, is_admitted=True)
