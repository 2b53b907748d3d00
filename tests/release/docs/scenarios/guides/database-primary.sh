clients="10.0.0.5 10.0.0.6" start_cluster
programs=$(dirname "$(printf '%s\n' /usr/lib/postgresql/*/bin/initdb | tail -1)")
# Usage: as_postgres ADDRESS COMMAND
as_postgres() { ssh "root@$1" "cd /var/tmp && setpriv --reuid=postgres --regid=postgres --clear-groups $programs/$2"; }
for host in 10.0.0.5 10.0.0.6; do ssh root@$host chmod 1777 /var/tmp; done
start="pg_ctl -D data -l server.log -o '-h 0.0.0.0 -k /var/tmp -c fsync=off' start"
as_postgres 10.0.0.5 'initdb --no-sync -U monitor -A trust data'
echo 'host replication all 10.0.0.6/32 trust' >>/var/tmp/data/pg_hba.conf
as_postgres 10.0.0.5 "$start"
as_postgres 10.0.0.6 'pg_basebackup -h 10.0.0.5 -U monitor -D data -R --no-sync -c fast'
as_postgres 10.0.0.6 "$start"
#: after $ discovery acl token create
token=$(<"$scratch/last")
#: after file /etc/discovery/postgres-primary.hcl
sed -i "s/SECRET_ID/$token/" /etc/discovery/postgres-primary.hcl
scp /etc/discovery/postgres-primary.hcl root@10.0.0.6:/etc/discovery/
ssh root@10.0.0.6 systemctl reload discovery
retry 'discovery check run -node=app2 service:postgres-primary >standby; grep critical standby'
#: before $ dig (2)
as_postgres 10.0.0.5 'pg_ctl -D data stop -m immediate'
as_postgres 10.0.0.6 'pg_ctl -D data promote'
