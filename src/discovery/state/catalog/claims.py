"""Claims to exclusive names: which instance of such a service is the holder (`model/selection/exclusive.py`).

A name is exclusive while any of its instances asks for that. Each instance then has a *claim*. Those without a critical check,
of their own or of their node, form a queue.

The rule: an instance joins the end of the queue when it becomes healthy, and leaves it when it fails or is deregistered. The
first one holds the name. The queue changes in the same command as the catalog, so no read sees a state in between.

1. `a` and then `b` become healthy. `a` holds the name.
2. A check of `a` changes to warning, or gets a new output. Nothing changes.
3. The node of `a` fails, and `b` holds the name.
4. `a` returns, and waits behind `b`.

The indexes and status times of the checks cannot replace the queue, because step 2 changes them, and a removed check leaves none.

Servers of 0.7.0 keep no queue, so all servers begin theirs at the same command, `UseExclusiveNames`.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from discovery.base.identifiers import fold
from discovery.model.capabilities import EXCLUSIVE_NAMES
from discovery.model.mesh.service_kinds import CONNECT_PROXY
from discovery.model.records import FAILING, NodeService
from discovery.model.selection.exclusive import HOLDER, STANDBY, asks_for_exclusive
from discovery.model.snapshot_rows import Claim
from discovery.state.containers.tables import Changes, Index, Steps, Table

from .services import destination_id
from .tables import CheckTable, Key, ServiceTable

FIRST_CLAIM: Final = ("first-claim",)
"""Topic that fires when an instance asks for an exclusive name before `UseExclusiveNames`. It has no index."""


def _name_claimed(service: NodeService) -> str:
    return fold(service.proxy.destination_service_name if service.kind == CONNECT_PROXY else service.service)


class ClaimTable(Table[Key, Claim]):
    """Claims by the key of their instance. `used_capabilities` is that of the store. A peer's catalog has none."""

    def __init__(self, changes: Changes, services: ServiceTable, checks: CheckTable, status_times: Table[Key, str]) -> None:
        self.by_service: Index[str, Key, Claim] = Index(lambda _key, claim: (claim.service,))
        self.used_capabilities: Collection[str] = ()
        self._services = services
        self._checks = checks
        self._status_times = status_times
        super().__init__(changes, self.by_service)

    @property
    def is_enabled(self) -> bool:
        return EXCLUSIVE_NAMES.name in self.used_capabilities

    def get_mark(self, key: Key) -> str:
        """Return the value of `CheckServiceNode.exclusive` for an instance."""
        if (claim := self.rows.get(key)) is None:
            return ""
        return HOLDER if claim.is_holder else STANDBY

    # --- Changes that need a decision ---------------------------------------------------------------------------------

    def note_registration(self, version: NodeService) -> None:
        """Record that an instance was added, changed or removed. `version` is its old or its new row."""
        if not self.is_enabled:
            if asks_for_exclusive(version):
                self._changes.topics.append(FIRST_CLAIM)
        elif asks_for_exclusive(version) or self.by_service[_name_claimed(version)]:
            self._changes.changed_claims[_name_claimed(version)] = None

    def note_health(self, key: Key) -> None:
        """Record that a check of an instance or of its node has changed."""
        claim = self.rows.get(key)
        if claim is not None and self._services.rows[key].kind != CONNECT_PROXY and bool(claim.rank) != self._is_healthy(key):
            self._changes.changed_claims[claim.service] = None

    def note_all(self) -> None:
        if self.is_enabled:
            self._changes.changed_claims.update(dict.fromkeys(sorted({*self.by_service, *self._services.by_exclusive_name})))

    # --- Decision -----------------------------------------------------------------------------------------------------

    def settle(self, name: str) -> Iterator[Key | None]:
        """Update the claims to one name. Yield the key of each instance whose mark has changed, and None to allow a pause."""
        wanted = (yield from self._decide(name)) if self._services.by_exclusive_name[name] else {}
        for key in sorted({*self.by_service[name], *wanted}):
            mark = self.get_mark(key)
            if key not in wanted:
                self.remove(key)
            elif wanted[key] != self.rows.get(key):
                self.put(key, wanted[key])
            yield None if mark == self.get_mark(key) else key

    def _decide(self, name: str) -> Steps[dict[Key, Claim]]:
        rows = self._services.rows
        instances = [key for key in self._services.by_name[name] if rows[key].kind != CONNECT_PROXY]
        ranks: dict[Key, int] = {}
        joining = []
        for key in instances:
            if self._is_healthy(key):
                if (claim := self.rows.get(key)) is not None and claim.rank and claim.service == name:
                    ranks[key] = claim.rank
                else:
                    joining.append(key)
            yield
        ordered = yield from self._sort_by_seniority(joining)
        ranks |= {key: rank for rank, key in enumerate(ordered, max(ranks.values(), default=0) + 1)}
        holder = min(ranks, key=ranks.__getitem__, default=None)
        claims = {key: Claim(*key, name, ranks.get(key, 0), key == holder) for key in instances}
        for key in self._services.by_connect_name[name]:
            if (proxy := rows[key]).kind == CONNECT_PROXY:
                served_id = destination_id(proxy) if holder is None or proxy.proxy.destination_service_id else holder[1]
                claims[key] = Claim(*key, name, 0, (key[0], served_id) == holder)
        return claims

    def _sort_by_seniority(self, keys: Sequence[Key]) -> Steps[list[Key]]:
        """Sort instances that join together, as when a running service becomes exclusive, by their last change of status."""
        # A registration has no time, except in the checks that come with it.
        has_times = all(self._checks.by_instance[key] for key in keys)
        changes = []
        for key in keys:
            checks = self._list_checks(key)
            time = max(self._status_times.rows.get(each, "") for each in checks) if has_times else ""
            index = max([self._services.rows[key].create_index, *(self._checks.rows[each].modify_index for each in checks)])
            changes.append((time, index, key))
            yield
        return [key for *_, key in sorted(changes)]

    def _list_checks(self, key: Key) -> list[Key]:
        return [*self._checks.by_instance[key[0], ""], *self._checks.by_instance[key]]

    def _is_healthy(self, key: Key) -> bool:
        return all(self._checks.rows[each].status not in FAILING for each in self._list_checks(key))
