"""etcd's v3 API."""

from typing import Final

from discovery.model.feature import Feature

from . import schema

FEATURE: Final = Feature(
    package=__name__,
    starts_on_server=lambda options: options.etcd.enabled or options.etcd.require_member_add,
    is_enabled=lambda options: options.server and options.etcd.enabled,
    extra="etcd",
    commands=(schema.Etcd,),
    methods=(schema.ETCD_WRITE, schema.ETCD_LEASES, schema.ETCD_MEMBER),
    without_journal=(schema.Etcd,),
    sections={25: ("etcd", bytes), 26: ("etcd_versions", bytes)},
    capabilities=(schema.ETCD,),
)
