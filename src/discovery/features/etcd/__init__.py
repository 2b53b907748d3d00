"""etcd's v3 API."""

from typing import Final

from discovery.model.feature import Feature, SnapshotFormat

from . import schema

FEATURE: Final = Feature(
    package=__name__,
    starts_on_server=lambda options: options.etcd.enabled or options.etcd.require_member_add,
    is_enabled=lambda options: options.server and options.etcd.enabled,
    keys=("etcd.",),
    extra="etcd",
    cli={"etcd": "Runs a server using etcd's flags and environment variables"},
    commands=(schema.Etcd,),
    methods=(schema.ETCD_WRITE, schema.ETCD_LEASES, schema.ETCD_MEMBER, schema.ETCD_GOSSIP_KEY, *schema.READ_METHODS),
    paths=("/v1/internal/etcd/",),
    without_journal=(schema.Etcd,),
    sections={25: ("etcd", bytes), 26: ("etcd_versions", bytes)},
    snapshot_format=SnapshotFormat(
        "etcd", f"{__name__}.files.conversion", schema.MAGIC.to_bytes(4, "little"), schema.PAGE_HEADER.size
    ),
    capabilities=(schema.ETCD, schema.GOSSIP_KEYS, schema.READS),
)
