// Package goclient tests our agent with the official Go client. The agent must be in PATH under the name consul.
package goclient

import (
	"testing"

	"github.com/hashicorp/consul/api"
	"github.com/hashicorp/consul/sdk/testutil"
)

func TestHelperStartsAgentWithCertificateAuthority(t *testing.T) {
	server, err := testutil.NewTestServerConfigT(t, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer server.Stop()
	server.WaitForLeader(t)
	server.WaitForActiveCARoot(t)

	client, err := api.NewClient(&api.Config{Address: server.HTTPAddr})
	if err != nil {
		t.Fatal(err)
	}
	leaf, _, err := client.Agent().ConnectCALeaf("web", nil)
	if err != nil {
		t.Fatal(err)
	}
	const expected = "spiffe://11111111-2222-3333-4444-555555555555.consul/ns/default/dc/dc1/svc/web"
	if leaf.ServiceURI != expected {
		t.Fatalf("the certificate is for %s, expected %s", leaf.ServiceURI, expected)
	}
}
