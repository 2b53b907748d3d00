// Command main stays connected to a server as the programs of consul-k8s do, and prints the library's log as JSON.
//
// Arguments: the address of one server, the file of the authority, an auth method, and a bearer token.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"log"
	"os"

	"github.com/hashicorp/consul-server-connection-manager/discovery"
	"github.com/hashicorp/go-hclog"
)

func main() {
	authority, err := os.ReadFile(os.Args[2])
	if err != nil {
		log.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority)
	config := discovery.Config{
		Addresses: os.Args[1],
		GRPCPort:  8503,
		TLS:       &tls.Config{RootCAs: roots, ServerName: "server.dc1.consul"},
		Credentials: discovery.Credentials{
			Type:  discovery.CredentialsTypeLogin,
			Login: discovery.LoginCredential{AuthMethod: os.Args[3], BearerToken: os.Args[4]},
		},
	}
	logger := hclog.New(&hclog.LoggerOptions{Output: os.Stdout, JSONFormat: true})
	watcher, err := discovery.NewWatcher(context.Background(), config, logger)
	if err != nil {
		log.Fatal(err)
	}
	watcher.Run()
}
