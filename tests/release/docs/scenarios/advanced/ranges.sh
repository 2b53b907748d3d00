servers="10.0.0.1 10.0.0.2 10.0.0.3" start_cluster
retry 'test "$(discovery operator raft list-peers | grep -c true)" = 3'
discovery kv put vault/example 1
#: after $ discovery range create
test "$(discovery kv get vault/example)" = 1
#: after $ discovery range delete
test "$(discovery kv get vault/example)" = 1
#: instead $ discovery range list
# Any replica can win the election.
discovery range list | sed -E '2s/server. /server1 /'
#: instead $ discovery range list (2)
discovery range list | sed -E '2s/server. /server1 /; 3s/server. /server2 /'
