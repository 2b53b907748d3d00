"""Stored list of roots, and the list that clients see.

The active row is always the certificate that signs. In a secondary datacenter this is the intermediate certificate, and the
roots of the primary datacenter are inactive rows. With Vault, the primary datacenter has such rows too.
Times are nanoseconds since 1970.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from discovery.features.mesh.schema import CaRoot
from discovery.model.redaction import remove_private_keys
from discovery.model.timestamp import Timestamp

_INTERMEDIATE_SUFFIX: Final = "/intermediate"
"""End of the id of an intermediate. The rest is the id of its root."""


def find_signer(rows: Iterable[CaRoot]) -> CaRoot | None:
    return next((row for row in rows if row.active), None)


def is_intermediate(row: CaRoot) -> bool:
    return row.id.endswith(_INTERMEDIATE_SUFFIX)


def intermediate_id(root: CaRoot) -> str:
    return root.id + _INTERMEDIATE_SUFFIX


def renewal_time(intermediate: CaRoot) -> int:
    """Return the middle of the lifetime."""
    return (intermediate.not_before + intermediate.not_after) // 2


def needs_intermediate(signer: CaRoot | None, root: CaRoot, now: int) -> bool:
    """Return whether a secondary datacenter must request a certificate from `root`, the active one of the primary datacenter."""
    if signer is None or signer.id != intermediate_id(root):
        return True
    return now >= renewal_time(signer) and signer.not_after < root.not_after


def to_public(rows: Sequence[CaRoot]) -> list[CaRoot]:
    """Return the roots as Consul shows them: an intermediate is a part of its root."""
    signer = find_signer(rows)
    roots = [replace(row, root_cert=remove_private_keys(row.root_cert)) for row in rows if not is_intermediate(row)]
    return [_attach(root, signer) if signer is not None and signer.id == intermediate_id(root) else root for root in roots]


def _attach(root: CaRoot, intermediate: CaRoot) -> CaRoot:
    return replace(
        root,
        active=True,
        rotated_out_at=None,
        signing_key_id=intermediate.signing_key_id,
        intermediate_certs=intermediate.intermediate_certs,
        modify_index=max(root.modify_index, intermediate.modify_index),
    )


def retire(row: CaRoot, now: int) -> CaRoot:
    """Return an inactive row that was replaced at `now` or earlier."""
    return replace(row, active=False, rotated_out_at=Timestamp(min(row.rotated_out_at or now, now)))


def without_unused(rows: Iterable[CaRoot], leaf_ttl: int, now: int) -> list[CaRoot]:
    """Drop the roots that were replaced so long ago that no certificate of them is valid."""
    return [row for row in rows if row.active or (row.rotated_out_at or 0) > now - 2 * leaf_ttl]


def merge(rows: Sequence[CaRoot], primary_roots: Iterable[CaRoot], signer: CaRoot, now: int) -> list[CaRoot]:
    """Return the rows of a secondary datacenter that signs with `signer`, sorted by id. Other roots than these are retired."""
    listed = {root.id: root for root in primary_roots}
    merged = {}
    for row in (*listed.values(), *rows):
        if row.id in listed or intermediate_id(row) == signer.id:
            # The time in the future keeps the row from being removed as unused.
            merged[row.id] = replace(row, active=False, rotated_out_at=row.not_after)
        elif not is_intermediate(row):
            merged[row.id] = retire(row, now)
    merged[signer.id] = signer
    return [merged[key] for key in sorted(merged)]
