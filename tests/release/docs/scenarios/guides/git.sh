start_cluster
#: after $ discovery apply -export
discovery apply -dry-run cluster/
#: after ## Review and apply
test "$(discovery kv get app/workers)" = 20
discovery apply -dry-run cluster/
