package etcdclient

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/leasing"
)

func errorOf[T any](_ T, err error) error {
	return err
}

func TestErrorsHaveTheirTypes(t *testing.T) {
	client, ctx := connect(t, endpoints...)
	put := clientv3.OpPut("key", "")
	equal(t, errorOf(client.Put(ctx, "", "")), rpctypes.ErrEmptyKey)
	equal(t, errorOf(client.Put(ctx, "key", "", clientv3.WithLease(12345))), rpctypes.ErrLeaseNotFound)
	equal(t, errorOf(client.Put(ctx, "key", "", clientv3.WithIgnoreValue())), rpctypes.ErrKeyNotFound)
	equal(t, errorOf(client.Put(ctx, "key", strings.Repeat("x", 1_600_000))), rpctypes.ErrRequestTooLarge)
	equal(t, errorOf(client.Get(ctx, "key", clientv3.WithRev(1<<60))), rpctypes.ErrFutureRev)
	equal(t, errorOf(client.Txn(ctx).Then(put, put).Commit()), rpctypes.ErrDuplicateKey)
	equal(t, errorOf(client.KeepAliveOnce(ctx, 12345)), rpctypes.ErrLeaseNotFound)
}

func TestCompactionEndsTheHistory(t *testing.T) {
	client, ctx := connect(t, endpoints[0])
	old := clientv3.WithRev(must(client.Put(ctx, t.Name(), "old")).Header.Revision)
	revision := must(client.Put(ctx, t.Name(), "new")).Header.Revision
	equal(t, read(client, t.Name(), old), "old")
	must(client.Compact(ctx, revision, clientv3.WithCompactPhysical()))
	equal(t, errorOf(client.Get(ctx, t.Name(), old)), rpctypes.ErrCompacted)
	equal(t, (<-client.Watch(ctx, t.Name(), old)).CompactRevision, revision)
}

func TestWatchJoinsFragmentsAndReportsProgress(t *testing.T) {
	client, ctx := connect(t, endpoints[0])
	for number := range 4 {
		must(client.Put(ctx, fmt.Sprint(t.Name(), number), strings.Repeat("x", 1_000_000)))
	}
	watch := client.Watch(clientv3.WithRequireLeader(ctx), t.Name(), clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithFragment())
	must(client.Delete(ctx, t.Name(), clientv3.WithPrefix()))
	equal(t, len((<-watch).Events), 4)
	revision := must(client.Put(ctx, "not watched", "")).Header.Revision
	check(client.RequestProgress(clientv3.WithRequireLeader(ctx)))
	progress := <-watch
	equal(t, progress.IsProgressNotify() && progress.Header.Revision >= revision, true)
}

func TestLeasingCacheIsInvalidatedByAnotherWriter(t *testing.T) {
	client, ctx := connect(t, endpoints...)
	newCache := func() clientv3.KV {
		cache, stop, err := leasing.NewKV(client, "owners/")
		check(err)
		t.Cleanup(stop)
		return cache
	}
	reader, writer := newCache(), newCache()
	for _, value := range []string{"1", "2", "3"} {
		must(writer.Put(ctx, t.Name(), value))
		equal(t, string(must(reader.Get(ctx, t.Name())).Kvs[0].Value), value)
	}
}

func TestSyncFindsAllServers(t *testing.T) {
	client, ctx := connect(t, endpoints[0])
	check(client.Sync(ctx))
	for _, endpoint := range endpoints {
		equal(t, slices.Contains(client.Endpoints(), "http://"+endpoint), true)
	}
}
