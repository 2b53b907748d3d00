// Load generator of benchmarks/parts/etcd.py. Each client has a connection of its own and one call in progress.
//
// It prints the number of calls, their rate, and the 99th percentile of their latency in milliseconds. It fails if any call fails.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var (
	clients  = flag.Int("clients", 64, "number of connections")
	keys     = flag.Int("keys", 10000, "number of keys")
	value    = flag.String("value", "", "value that puts write and ranges expect")
	duration = flag.Duration("duration", 4*time.Second, "duration of the measurement")
	method   = flag.String("method", "Put", "Put or Range")
	light    = flag.Bool("light", false, "write HTTP/2 frames directly instead of using etcd's client")
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func checkRange(response *clientv3.GetResponse, key string) {
	if len(response.Kvs) != 1 || string(response.Kvs[0].Key) != key || string(response.Kvs[0].Value) != *value {
		log.Fatalf("wrong response for %s: %v", key, response)
	}
}

// connectClient returns a function that makes one call with etcd's client.
func connectClient(endpoint string) func(key string) {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}})
	check(err)
	return func(key string) {
		// Applications set a deadline, which changes the header grpc-timeout in each call.
		ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
		defer cancel()
		if *method == "Put" {
			_, err := client.Put(ctx, key, *value)
			check(err)
			return
		}
		response, err := client.Get(ctx, key)
		check(err)
		checkRange(response, key)
	}
}

func randomKey() string {
	return fmt.Sprintf("bench/%08d", rand.IntN(*keys))
}

func callUntil(end time.Time, call func(string)) (latencies []time.Duration) {
	for start := time.Now(); start.Before(end); start = time.Now() {
		call(randomKey())
		latencies = append(latencies, time.Since(start))
	}
	return latencies
}

func main() {
	flag.Parse()
	endpoints, connect := strings.Split(flag.Arg(0), ","), connectClient
	if *light {
		connect = connectLight
	}
	calls := make([]func(string), *clients)
	for number := range calls {
		calls[number] = connect(endpoints[number%len(endpoints)])
		calls[number](randomKey())
	}
	start, results := time.Now(), make(chan []time.Duration)
	for _, call := range calls {
		go func() { results <- callUntil(start.Add(*duration), call) }()
	}
	var latencies []time.Duration
	for range calls {
		latencies = append(latencies, <-results...)
	}
	rate := float64(len(latencies)) / time.Since(start).Seconds()
	slices.Sort(latencies)
	fmt.Println(len(latencies), rate, latencies[len(latencies)*99/100].Seconds()*1000)
}
