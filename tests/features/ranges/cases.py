"""Cases of this feature for the tests of the whole program (`tests/features/cases.py`)."""

from typing import Final

from msgspec.structs import replace

from discovery.features.ranges import schema as ranges
from discovery.features.ranges.schema import control
from discovery.features.ranges.schema.backups import RemoveRetired, Retire
from discovery.features.ranges.schema.routing import ROUTES, RoutesRequest
from discovery.features.ranges.schema.spans import Ownership, span_of
from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.rpc import requests as r
from tests.features.cases import Case, FixedLog
from tests.unit.state.store_helpers import uuid

ACCESS_CASES: Final = (
    Case(control.RANGE_LIST, r.DCSpecificRequest(), ("operator:read",)),
    Case(control.RANGE_CREATE, control.CreateRequest(prefix="none"), ("operator:write",)),
    Case(control.RANGE_UPDATE, control.UpdateRequest(prefix="none/"), ("operator:write",)),
    Case(control.RANGE_DELETE, control.DeleteRequest(prefix="none/"), ("operator:write",)),
    Case(control.RANGE_SPLIT, control.SplitRequest(key="none/a/"), ("operator:write",)),
    Case(control.RANGE_DRAIN, control.DrainRequest(server="none"), ("operator:write",)),
    Case(control.RANGE_RECOVER, control.RecoverRequest(ids=(1,)), ("operator:write",)),
    Case(ROUTES, RoutesRequest(node="n1"), ("node:write:n1",)),
)
COMMAND_TAGS: Final = (
    ("SetTable", 60),
    ("Publish", 61),
    ("Begin", 62),
    ("Load", 63),
    ("Freeze", 64),
    ("Abort", 65),
    ("Release", 66),
    ("Own", 67),
    ("Drop", 68),
    ("RaiseIndex", 69),
    ("DeletePart", 70),
    ("WithSessions", 71),
    ("EndSession", 72),
    ("SetMaxSize", 73),
    ("Retire", 74),
    ("RemoveRetired", 75),
    ("Reconcile", 76),
)

OUT = ranges.Move(id=2, source=0, target=1, prefix="v/", span=span_of("v/"))
BACK = replace(OUT, id=4, source=1, target=0)
RANGE = ranges.Range(id=1, prefix="v/", replicas=(ranges.RangeReplica(id=3, server=uuid(71)),))
CHUNK = ranges.Chunk(
    start=ranges.Cursor(),
    end=ranges.Cursor(None, 1),
    rows=[m.DirEntry(1, "v/a", 7, b"1", uuid(1), 3, 4)],
    is_last=True,
    sessions=[m.Session(id=uuid(1))],
    delays=[ranges.LockDelay("v/b", 5)],
)
LOG: list[list[c.Command]] = [
    [ranges.SetTable(ranges.RangeTable(prefixes=(ranges.RangedPrefix(prefix="v/"),), ranges=(RANGE,), moves=(OUT,)))],
    [ranges.Begin(OUT, 1), ranges.Abort(2, 1), ranges.Begin(OUT, 2), ranges.WithSessions([], c.KV("set", "v/a", b"1"))],
    [ranges.Freeze(2, 2), ranges.Release(2, 2), ranges.Publish(2), ranges.RaiseIndex(100), ranges.SetMaxSize(1000)],
    [ranges.DeletePart("", Ownership(True, (OUT.span,))), ranges.EndSession(uuid(1)), ranges.Drop(3)],
    [ranges.Load(BACK, 1, CHUNK)],
    [ranges.Own(4, 1, 200)],
    [RemoveRetired(300), Retire("v/")],
    [ranges.Reconcile("v/", ranges.MoveStatus(), Ownership(False, (OUT.span,)), ranges.MoveStatus(move_id=5))],
]
FIXED_LOGS: Final = (
    FixedLog(
        "ranges",
        LOG,
        "dc00c0c0dbf7c74dab8e0ab601e294b3167eebd259110e9057a6fcba37adcc73",
        "41c155d09780767f937442892234a940b6304ec078b8b31a6dcf7dd5476a3964",
    ),
)
