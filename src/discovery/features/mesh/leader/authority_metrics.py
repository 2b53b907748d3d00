"""Gauges for the expiry of the certificate authority. They read the store, so they also work if renewal has stopped."""

import time

from discovery.features.mesh.ca.roots import find_signer, is_intermediate, renewal_time, to_public
from discovery.features.mesh.schema import CaRoot
from discovery.features.mesh.state import State as MeshState
from discovery.state.store import StateStore
from discovery.telemetry import Metrics


def report_authority(metrics: Metrics, store: StateStore) -> None:
    metrics.mesh_root_expiry.read = lambda: _seconds_left(
        find_signer(to_public(store.feature(MeshState).connect_ca.roots().value))
    )
    metrics.mesh_signer_expiry.read = lambda: _seconds_left(find_signer(store.feature(MeshState).connect_ca.roots().value))
    metrics.mesh_intermediate_overdue.read = lambda: _seconds_overdue(
        find_signer(store.feature(MeshState).connect_ca.roots().value)
    )


def _seconds_left(certificate: CaRoot | None) -> float:
    return 0.0 if certificate is None else certificate.not_after / 1e9 - time.time()


def _seconds_overdue(signer: CaRoot | None) -> float:
    if signer is None or not is_intermediate(signer):
        return 0.0
    return max(0.0, time.time() - renewal_time(signer) / 1e9)
