"""After a deletion and a compaction, the disk space returns and puts are accepted again, without `defrag` or a restart."""

from pathlib import Path

from discovery.features.etcd.rpc import install
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from tests.framework.features.etcd.helpers import write
from tests.unit.replication.disks import VALUE, start_on_small_disks, wait_for_space


async def test_compaction_of_deleted_keys_ends_the_refusal(tmp_path: Path) -> None:
    async with start_on_small_disks(tmp_path, 1, "32m") as cluster:
        backend = await cluster.nodes[0].server.context.load_feature(install)
        number = 0
        while await write(backend, o.Put(b"large/%d" % number, VALUE)) != [errors.NO_SPACE]:
            number += 1
        await write(backend, o.DeleteRange(b"large/", b"large0"))
        await write(backend, o.Compact(backend.store.revision))
        await wait_for_space(cluster)
        assert list(map(type, await write(backend, o.Put(b"new", VALUE)))) == [o.PutResult]
