clients="10.0.0.5 10.0.0.6" start_cluster
# The service takes a second to start. Its check may keep the old result meanwhile.
# The kernel accepts a TCP check, so a busy machine does not make a running instance critical.
cat >restart-web <<'END'
test ! -e /run/web.pid || kill "$(cat /run/web.pid)"
(sleep 1 && exec python3.15 -m http.server -d /run 8080) >/dev/null 2>&1 &
echo $! >/run/web.pid
END
echo "service { name = \"web\", port = 8080, token = \"$CONSUL_HTTP_TOKEN\"
  check { tcp = \"127.0.0.1:8080\", interval = \"2s\", timeout = \"2s\" } }" >web.hcl
for host in 10.0.0.5 10.0.0.6; do
    scp restart-web web.hcl root@$host:/run/
    ssh root@$host "sh /run/restart-web && discovery services register -token=$CONSUL_HTTP_TOKEN /run/web.hcl"
done
lookup() { dig @127.0.0.1 -p 8600 +short web.service.consul; }
retry 'discovery check run -node=app1 service:web && discovery check run -node=app2 service:web'
retry 'test $(lookup | wc -l) = 2'
ssh() { command ssh "root@10.0.0.$((${1#root@app} + 4))" sh /run/restart-web; }
export -f ssh
export DRAIN_SECONDS=2
#: before $ bash rolling-restart.sh
(
    set +x
    while sleep 0.05; do curl -so /dev/null -w '%{http_code}\n' "http://$(lookup | sed -n 1p):8080" || true; done
) >statuses &
#: after $ bash rolling-restart.sh
test "$(sort -u statuses)" = 200
retry 'test $(lookup | wc -l) = 2'
