# In a terminal, curl shows no progress meter.
echo no-progress-meter >~/.curlrc
start_cluster
ssh root@10.0.0.6 python3.15 -m http.server 5432 >db.log 2>&1 &
#: after $ discovery acl token create
token=$(<"$scratch/last")
#: after file /etc/discovery/tokens.hcl
sed -i "s/SECRET_ID/$token/" /etc/discovery/tokens.hcl
#: after $ sudo systemctl restart
retry 'discovery catalog nodes'
#: after ## Deregister
retry 'dig @127.0.0.1 -p 8600 db.service.consul | grep NXDOMAIN'
