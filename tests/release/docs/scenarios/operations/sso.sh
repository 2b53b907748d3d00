# Logins need an identity provider and a browser, so they have their own tests.
start_cluster
discovery acl policy create -name=read-only -rules='operator = "read"'
#: after ## Set up an OIDC auth method
curl -fsS localhost:8500/v1/acl/oidc/methods | jq -e '. == [{"Name": "sso", "DisplayName": "Example"}]'
