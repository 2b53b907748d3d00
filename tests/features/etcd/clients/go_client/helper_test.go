// Scenarios for etcd's Go client. ETCD_ENDPOINTS lists three servers.
package etcdclient

import (
	"context"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

var endpoints = strings.Split(os.Getenv("ETCD_ENDPOINTS"), ",")

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}

// connect returns a client that distributes its calls over the servers, and the context for the calls.
func connect(t *testing.T, servers ...string) (*clientv3.Client, context.Context) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	client := must(clientv3.New(clientv3.Config{Endpoints: servers, Context: ctx}))
	t.Cleanup(func() {
		client.Close()
		cancel()
	})
	return client, ctx
}

func newSession(client *clientv3.Client) *concurrency.Session {
	return must(concurrency.NewSession(client))
}

func read(client *clientv3.Client, key string, options ...clientv3.OpOption) string {
	return string(must(client.Get(client.Ctx(), key, options...)).Kvs[0].Value)
}

func concurrently(workers int, work func()) {
	var group sync.WaitGroup
	for range workers {
		group.Add(1)
		go func() {
			defer group.Done()
			work()
		}()
	}
	group.Wait()
}
