"""The stored list of the CA's certificates, and its conversion to the list of roots that clients see.

A *root* is a certificate that proxies trust. An *intermediate* is a certificate that a root has signed, and that signs leaf
certificates in its place. The *signer* is the certificate that signs leaf certificates in this datacenter. It is the root in a
primary datacenter with the built-in CA, and an intermediate in a secondary datacenter or with Vault.

The store has one row for each certificate, and only the signer's row is `active`. Consul's API instead lists only roots, and
shows an intermediate as a part of its root. For example, in a secondary datacenter:

1. The store has the inactive row `ab:cd`, the primary datacenter's root, and the active row `ab:cd/intermediate`.
2. `to_public` returns one active root `ab:cd`, with the intermediate in `intermediate_certs`.

Times are nanoseconds since 1970.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from discovery.base.redaction import remove_private_keys
from discovery.features.mesh.schema import CaRoot
from discovery.syntax.timestamp import Timestamp

_INTERMEDIATE_SUFFIX: Final = "/intermediate"
"""Suffix that turns the id of a root into the id of its intermediate."""


def find_signer(rows: Iterable[CaRoot]) -> CaRoot | None:
    return next((row for row in rows if row.active), None)


def is_intermediate(row: CaRoot) -> bool:
    return row.id.endswith(_INTERMEDIATE_SUFFIX)


def intermediate_id(root: CaRoot) -> str:
    return root.id + _INTERMEDIATE_SUFFIX


def renewal_time(intermediate: CaRoot) -> int:
    """Return the time at which an intermediate is renewed, which is the middle of its lifetime."""
    return (intermediate.not_before + intermediate.not_after) // 2


def needs_intermediate(signer: CaRoot | None, root: CaRoot, now: int) -> bool:
    """Return whether this datacenter must request a new intermediate from the active root `root`.

    That is the case if `signer` is not an intermediate of that root, or if its renewal is due and a new one could last longer.
    """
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
    """Return `row` as an inactive row whose `rotated_out_at` is no later than `now`."""
    return replace(row, active=False, rotated_out_at=Timestamp(min(row.rotated_out_at or now, now)))


def without_unused(rows: Iterable[CaRoot], leaf_ttl: int, now: int) -> list[CaRoot]:
    """Return `rows` without the roots that were replaced so long ago that all their leaf certificates have expired."""
    return [row for row in rows if row.active or (row.rotated_out_at or 0) > now - 2 * leaf_ttl]


def merge(rows: Sequence[CaRoot], primary_roots: Iterable[CaRoot], signer: CaRoot, now: int) -> list[CaRoot]:
    """Return the rows, sorted by id, of a datacenter that signs with the intermediate `signer`.

    `primary_roots` and the signer's own root stay trusted. All other roots in `rows` are retired, and earlier intermediates are
    dropped.
    """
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
