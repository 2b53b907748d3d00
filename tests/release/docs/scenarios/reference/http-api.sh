start_cluster
discovery services register -name=web -id=web-1 -tag=prod -meta=version=1
discovery services register -name=web -id=web-2 -tag=prod -meta=version=2
discovery services register -name=web -id=web-3 -tag=test -meta=version=2

#: before $ curl -s -H "$auth" "$url?raw&index
(sleep 1 && discovery kv put app/color green) &

#: after $ curl -s -H "$auth" "$url?raw&index
# A query that did not block would have returned the old value first.
test "$(<"$scratch/first")" = green

#: background $ curl -sN
retry 'grep -q "event: ready" "$background_log"'
discovery kv put app/color red

#: after $ curl -sN
kill "$background_pid"
