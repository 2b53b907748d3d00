# In a terminal, curl shows no progress meter.
echo no-progress-meter >~/.curlrc
start_cluster -history-prefix=app/
retry 'discovery history all | grep serfHealth'
#: after ## Update a key
if discovery kv put -cas -modify-index="$index" app/workers 30; then exit 1; fi
retry 'discovery kv history app/workers | grep modified'
#: after ## Roll back a key
test "$(discovery kv get app/workers)" = 10
#: before ## Delete a key
discovery snapshot save backup.snap
#: after ## Restore a deleted key
test "$(discovery kv get -recurse app/)" = app/color:green
