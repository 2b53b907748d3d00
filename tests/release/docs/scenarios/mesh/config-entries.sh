start_cluster
#: after file site.hcl
scp site.hcl root@10.0.0.1:/etc/discovery/site.hcl
ssh root@10.0.0.1 systemctl reload discovery
retry 'discovery config read -kind=proxy-defaults -name=global | jq -e ".Config.protocol == \"http\""'
