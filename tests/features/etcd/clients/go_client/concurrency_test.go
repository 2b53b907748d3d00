package etcdclient

import (
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	recipe "go.etcd.io/etcd/client/v3/experimental/recipes"
)

func TestMutexPreventsLostUpdates(t *testing.T) {
	client, ctx := connect(t, endpoints...)
	must(client.Put(ctx, "protected", ""))
	concurrently(8, func() {
		mutex := concurrency.NewMutex(newSession(client), t.Name())
		for range 5 {
			check(mutex.Lock(ctx))
			must(client.Put(ctx, "protected", read(client, "protected")+"x"))
			check(mutex.Unlock(ctx))
		}
	})
	equal(t, len(read(client, "protected")), 40)
}

func TestMutexIsReleasedWhenItsSessionExpires(t *testing.T) {
	client, ctx := connect(t, endpoints...)
	session := must(concurrency.NewSession(client, concurrency.WithTTL(3)))
	first, second := concurrency.NewMutex(session, t.Name()), concurrency.NewMutex(newSession(client), t.Name())
	check(first.Lock(ctx))
	equal(t, second.TryLock(ctx), concurrency.ErrLocked)
	session.Orphan()
	check(second.Lock(ctx))
	equal(t, must(client.Txn(ctx).If(first.IsOwner()).Commit()).Succeeded, false)
}

func TestElectionIsObserved(t *testing.T) {
	client, ctx := connect(t, endpoints...)
	first, second := concurrency.NewElection(newSession(client), t.Name()), concurrency.NewElection(newSession(client), t.Name())
	leaders := concurrency.NewElection(newSession(client), t.Name()).Observe(ctx)
	check(first.Campaign(ctx, "first"))
	equal(t, string((<-leaders).Kvs[0].Value), "first")
	elected := make(chan error)
	go func() { elected <- second.Campaign(ctx, "second") }()
	check(first.Proclaim(ctx, "still first"))
	equal(t, string((<-leaders).Kvs[0].Value), "still first")
	check(first.Resign(ctx))
	check(<-elected)
	equal(t, string((<-leaders).Kvs[0].Value), "second")
}

func TestSTMKeepsTheSumOfTwoAccounts(t *testing.T) {
	// STM makes serializable reads at the revision of its first read, which another server may not have yet.
	client, ctx := connect(t, endpoints[0])
	must(client.Put(ctx, "from", strings.Repeat("x", 30)))
	concurrently(6, func() {
		for range 5 {
			must(concurrency.NewSTM(client, func(stm concurrency.STM) error {
				from, to := stm.Get("from"), stm.Get("to")
				equal(t, len(from+to), 30)
				stm.Put("from", from[1:])
				stm.Put("to", to+"x")
				return nil
			}))
		}
	})
	equal(t, len(read(client, "to")), 30)
}

func TestQueueKeepsTheOrder(t *testing.T) {
	client, _ := connect(t, endpoints...)
	queue := recipe.NewQueue(client, t.Name())
	for number := range 10 {
		check(queue.Enqueue(strconv.Itoa(number)))
	}
	for number := range 10 {
		equal(t, must(queue.Dequeue()), strconv.Itoa(number))
	}
}

// The first server is the leader. The test kills it while it serves the streams of a watch and of a session.
func TestLeaderFailure(t *testing.T) {
	const ttl = 15
	client, ctx := connect(t, endpoints[0])
	session := must(concurrency.NewSession(client, concurrency.WithTTL(ttl)))
	mutex := concurrency.NewMutex(session, "lock")
	check(mutex.Lock(ctx))
	watch := client.Watch(ctx, "abandoned", clientv3.WithCreatedNotify())
	equal(t, (<-watch).Created, true)
	must(client.Put(ctx, "abandoned", "", clientv3.WithLease(must(client.Grant(ctx, ttl+1)).ID)))
	equal(t, (<-watch).Events[0].Type, clientv3.EventTypePut)

	client.SetEndpoints(endpoints...)
	check(syscall.Kill(must(strconv.Atoi(os.Getenv("FIRST_SERVER_PID"))), syscall.SIGKILL))

	// The longer lease expires, so the session can only be alive if the new leader renews it.
	equal(t, (<-watch).Events[0].Type, clientv3.EventTypeDelete)
	equal(t, must(client.Txn(ctx).If(mutex.IsOwner()).Commit()).Succeeded, true)
}
