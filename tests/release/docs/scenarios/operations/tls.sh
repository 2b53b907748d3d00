discovery init 10.0.0.1 10.0.0.2 10.0.0.3 >init.log
openssl req -x509 -newkey rsa:2048 -nodes -subj '/CN=Example CA' -days 3650 -keyout my-ca-key.pem -out my-ca.pem
#: after ## Use your own CA
# The second server has a certificate from an intermediate CA.
openssl req -x509 -newkey rsa:2048 -nodes -subj '/CN=Example intermediate' -days 400 -CA my-ca.pem -CAkey my-ca-key.pem \
    -keyout intermediate-key.pem -out intermediate.pem
openssl x509 -x509toreq -copy_extensions copy -ext subjectAltName,extendedKeyUsage \
    -in 10.0.0.2/tls/agent.pem -key 10.0.0.2/tls/agent-key.pem |
    openssl x509 -req -copy_extensions copy -days 365 -CA intermediate.pem -CAkey intermediate-key.pem -out leaf.pem
cat leaf.pem intermediate.pem >10.0.0.2/tls/agent.pem
servers="10.0.0.1 10.0.0.2 10.0.0.3" server_hcl='auto_encrypt { allow_tls = true }' start_cluster
(
    . operator/env.sh
    for host in 10.0.0.1 10.0.0.2 10.0.0.3; do discovery members -http-addr=https://$host:8501; done
    retry 'discovery operator autopilot health | grep "Failure Tolerance: 1"'
)
discovery init -overwrite 10.0.0.1 10.0.0.2 10.0.0.3
for file in */tls/ca.pem /etc/discovery/tls/ca.pem; do cmp my-ca.pem "$file"; done
#: after ## Distribute client certificates
retry 'grep "certificate issued" 10.0.0.5.log'
retry 'discovery kv put app/color blue'
cp client/site.hcl /etc/discovery/site.hcl
