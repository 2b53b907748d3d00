// Command oidc logs in with the official client. It reads the settings of an auth method from its input, creates the method, and
// prints the URL of the login. Then it reads state and code, and prints the description of the token.
package main

import (
	"encoding/json"
	"fmt"
	"os"
	"time"

	"github.com/hashicorp/consul/api"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	client, err := api.NewClient(api.DefaultConfig())
	check(err)
	acl, input := client.ACL(), json.NewDecoder(os.Stdin)
	var config api.OIDCAuthMethodConfig
	check(input.Decode(&config))
	method := &api.ACLAuthMethod{Name: "sso", Type: "oidc", MaxTokenTTL: time.Hour, Config: config.RenderToConfig()}
	_, _, err = acl.AuthMethodCreate(method, nil)
	check(err)

	begin := &api.ACLOIDCAuthURLParams{AuthMethod: "sso", RedirectURI: config.AllowedRedirectURIs[0], ClientNonce: "mine"}
	url, _, err := acl.OIDCAuthURL(begin, nil)
	check(err)
	fmt.Println(url)

	finish := &api.ACLOIDCCallbackParams{AuthMethod: "sso", ClientNonce: "mine"}
	check(input.Decode(finish))
	token, _, err := acl.OIDCCallback(finish, nil)
	check(err)
	fmt.Println(token.Description)
}
