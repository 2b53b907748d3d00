start_cluster
for version in 1 2; do
    mkdir v$version && echo "version $version" >v$version/index.html
    start_in_background "python -m http.server --bind 127.0.0.1 --directory v$version 808$version"
done
#: after $ sudo systemctl restart
retry 'discovery catalog nodes'
#: background $ discovery connect envoy -sidecar-for=api-1
#: background $ discovery connect envoy -sidecar-for=api-2
#: background $ discovery connect envoy -sidecar-for=web
#: after $ discovery config write router.hcl
# Only the router sends all of these requests to one version.
retry 'test "$(curl -s -H "Beta: yes" "localhost:9191/?[1-20]" | sort -u)" = "version 2"'
#: after $ discovery config write proxy-defaults.hcl
# Envoy buffers the lines of the running sidecars for ten seconds, so a new sidecar shows the effect.
echo 'service { name = "probe" connect { sidecar_service { proxy {
  upstreams = [{ destination_name = "api", local_bind_port = 9192 }] } } } }' >probe.hcl
discovery services register probe.hcl
start_in_background 'discovery connect envoy -sidecar-for=probe -admin-bind=localhost:19003 -- --file-flush-interval-msec 100'
retry 'curl -s localhost:9192 && grep response_code "$background_log"'
retry 'curl -sf 10.0.0.5:9102/metrics -o metrics && grep -c ^envoy_ metrics'
