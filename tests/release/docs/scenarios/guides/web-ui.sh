start_cluster
ssh root@10.0.0.1 curl -fsS localhost:8500/ui/ | grep '<title>'
#: after file /etc/discovery/ui.hcl
systemctl restart discovery
curl -fsS localhost:8500/ui/ | grep '<title>'
