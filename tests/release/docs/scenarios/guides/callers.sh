clients="10.0.0.5 10.0.0.6" start_cluster
discovery services register -name=db -port=5432 -tag=primary
discovery services register -name=fax -port=4559
look_up_db() { ssh root@10.0.0.6 dig @127.0.0.1 -p 8600 primary.db.service.consul; }
retry 'look_up_db | grep 10.0.0.5'
management_token=$CONSUL_HTTP_TOKEN
discovery acl policy create -name=reader -rules='node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
CONSUL_HTTP_TOKEN=$(discovery acl token create -policy-name=reader -format=json | jq -r .SecretID)
#: instead $ discovery services drain
discovery services drain -token="$management_token" -node=app1 -wait=1s db
#: after $ discovery services drain
retry 'look_up_db | grep NXDOMAIN'
