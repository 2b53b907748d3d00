// Command short uses the official client with the agent at the given address, and prints the results. It has no deadline.
package main

import (
	"fmt"
	"os"

	"github.com/hashicorp/consul/api"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	client, err := api.NewClient(&api.Config{Address: os.Args[1]})
	check(err)
	check(client.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: "web", Port: 8080}))
	for index := uint64(0); ; {
		found, meta, err := client.Health().Service("web", "", true, &api.QueryOptions{WaitIndex: index})
		check(err)
		if len(found) > 0 {
			fmt.Printf("%s on %s, port %d\n", found[0].Service.Service, found[0].Node.Node, found[0].Service.Port)
			break
		}
		index = meta.LastIndex
	}

	lock, err := client.LockOpts(&api.LockOptions{Key: "lock", SessionTTL: "1h"})
	check(err)
	report := func() {
		pair, _, err := client.KV().Get("lock", nil)
		check(err)
		fmt.Println("locked:", pair.Session != "")
	}
	_, err = lock.Lock(nil)
	check(err)
	report()
	check(lock.Unlock())
	report()
}
