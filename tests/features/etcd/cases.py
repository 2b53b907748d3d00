"""Cases of this feature for the tests of the whole program (`tests/features/cases.py`)."""

from typing import Final

from discovery.features.etcd import schema as etcd
from tests.features.cases import Case

ACCESS_CASES: Final = (
    Case(etcd.ETCD_LIST_KEYS, etcd.KeyListRequest(), ("acl:write",)),
    Case(etcd.ETCD_READ_KEY, etcd.KeyRequest(key="k"), ("acl:write",)),
    Case(etcd.ETCD_LIST_LEASES, etcd.LeaseListRequest(), ("acl:write",)),
)
COMMAND_TAGS: Final = (("Etcd", 19),)
