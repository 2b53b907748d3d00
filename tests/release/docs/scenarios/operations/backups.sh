start_cluster
. operator/env.sh
discovery kv put app/port 8080
#: after file 10.0.0.1/site.hcl
ssh root@10.0.0.1 'install /dev/stdin /usr/bin/aws' <<'END'
#!/bin/sh
test "$1 $2 $4" = "s3 cp s3://example-backups/" && cp "$3" /var/tmp/uploaded.snap
END
copy_files 10.0.0.1
# A server without a backup saves one when it starts.
ssh root@10.0.0.1 'systemctl stop discovery && rm -rf /var/lib/discovery/backups && systemctl start discovery'
retry 'ssh root@10.0.0.1 discovery snapshot inspect /var/tmp/uploaded.snap'
#: instead $ scp
ssh root@10.0.0.1 'cat /var/lib/discovery/backups/*.snap' >scheduled.snap
discovery snapshot inspect scheduled.snap
#: before ## Restore a snapshot
discovery kv put app/port 1
discovery init -client=app2=10.0.0.6 10.0.0.1
discovery services register -http-addr=http://127.0.0.1:8500 -name=web -port=80
#: after ## Restore a snapshot
test "$(discovery kv get app/port)" = 8080
discovery acl token list | grep 'node app2'
retry 'is_passing_at_client web'
#: before ## Restore a deleted key
discovery kv delete app/port
#: after ## Restore a deleted key
test "$(discovery kv get app/port)" = 8080
#: before ## Restore a KV prefix
discovery kv put app/port 1
discovery kv put other/key new
#: after ## Restore a KV prefix
test "$(discovery kv get app/port) $(discovery kv get other/key)" = "8080 new"
