start_cluster
discovery services register -name=shop -id=shop-blue -tag=blue -address=10.0.0.21
#: before $ discovery services wait
echo 'service { name = "shop", id = "shop-green", tags = ["green"], address = "10.0.0.22"
  check { tcp = "localhost:8500", interval = "1s", timeout = "1s" } }' >green.hcl
discovery services register green.hcl
#: after ## Send 10%
retry 'test "$(dig @127.0.0.1 -p 8600 +short shop.query.consul)" = 10.0.0.22'
