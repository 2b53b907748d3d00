start_cluster
cat >/etc/discovery/web.hcl <<END
service {
  name  = "web"
  port  = 8080
  token = "$CONSUL_HTTP_TOKEN"
  check { tcp = "127.0.0.1:8080", interval = "1s" }
}
END
discovery reload
#: after ## Find out what is down
discovery status && exit 1 || test $? = 2
#: before ## Diagnose an agent
systemctl stop discovery
start_in_background "exec python -c 'import signal, socket; s = socket.socket(type=socket.SOCK_DGRAM); s.bind((\"127.0.0.1\", 8600)); print(\"bound\", flush=True); signal.pause()'"
retry 'grep bound "$background_log"'
#: after ## Diagnose an agent
kill $background_pid
wait $background_pid || true
systemctl start discovery
#: after ## Servers have different data
retry 'discovery operator state compare | grep agrees'
#: instead $ discovery debug
discovery debug -config-dir=/etc/discovery -duration=1s -output=report
#: after ## Report a bug
tar -tzf report.tar.gz | grep report/doctor.json
if tar -xzOf report.tar.gz | grep -F "$CONSUL_HTTP_TOKEN"; then exit 1; fi
