"""Takeover of a Consul or etcd cluster, and conversion of Consul's snapshots."""

from typing import Final

from discovery.model.feature import Feature, SnapshotFormat

CONSUL_FORMAT: Final = SnapshotFormat("Consul", f"{__name__}.snapshot.conversion", b"\x81\xa9LastIndex")

FEATURE: Final = Feature(
    package=__name__,
    cli={
        "migrate": "Migrates a running cluster to discovery",
        "snapshot export": "Converts a snapshot so that Consul can restore it",
    },
    snapshot_format=CONSUL_FORMAT,
    requires=("etcd", "mesh"),
)
