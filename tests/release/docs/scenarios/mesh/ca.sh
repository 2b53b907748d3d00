start_cluster
mkdir site && echo hello >site/index.html
start_in_background 'python -m http.server --bind 127.0.0.1 --directory site 8080'
discovery intention create -allow web api
start_in_background 'discovery connect proxy -service=api -service-addr=127.0.0.1:8080 -listen=10.0.0.5:21000 -register'
start_in_background 'discovery connect proxy -service=web -upstream=api:9191'
retry 'curl -sf localhost:9191'
# test_twelve_years.py runs the section about the rotation on another cluster, so its checks belong to the next section.
#: before ## Monitor certificate expiry
curl -sf localhost:9191
retry 'curl -sf localhost:8500/v1/connect/ca/roots | jq -e ".Roots | length == 2"'
