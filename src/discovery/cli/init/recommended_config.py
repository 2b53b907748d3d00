"""The recommended configuration for production.

`discovery init` writes these texts, also for the Helm chart. Tests compare them with `config/`, `monitoring/prometheus.yml`
and the recipes in `docs/guides/dns.md`.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from discovery.config.addresses import ROUTE_TEMPLATE

HTTPS_PORT: Final = 8501
SITE_FILE: Final = "site.hcl"
"""The operator's file in the directory of an agent. Its name sorts after those of the generated files, so its values win."""
NOTICE: Final = '# Do not edit: "discovery init" replaces this file.'
_MONITORING_DIRECTORY: Final = Path(__file__).with_name("monitoring")


class Cluster(NamedTuple):
    """Values in the recommended configuration that differ from cluster to cluster.

    `servers` are IP addresses or DNS names. The directories are paths on the hosts that will run the agents.
    """

    servers: tuple[str, ...]
    datacenter: str = "dc1"
    domain: str = "consul"
    config_dir: str = "/etc/discovery"
    backup_dir: str = "/var/lib/discovery/backups"
    primary: str = ""
    """Name of the primary datacenter, or empty if this datacenter is the primary one."""
    wan_servers: tuple[str, ...] = ()
    """Servers of the other datacenters."""
    suffix: str = ""
    """Suffix of the directories that belong to no single host, such as the operator's. Each datacenter has its own suffix."""
    history_prefixes: tuple[str, ...] = ()
    """Prefixes of the keys whose values the servers record."""


_TLS: Final = """\
tls {{
  defaults {{
    ca_file                = "{config_dir}/tls/ca.pem"
    cert_file              = "{config_dir}/tls/agent.pem"
    key_file               = "{config_dir}/tls/agent-key.pem"
    verify_incoming        = true
    verify_outgoing        = true
    verify_server_hostname = true
  }}
}}
"""
_COMMON: Final = """\
{notice} Your settings belong in {site_file}, which overrides it.
# {title}
# Start:  discovery agent -config-dir {config_dir}
# Local applications use localhost: HTTP on port 8500, DNS on port 8600.

datacenter = {datacenter}
domain     = {domain}
data_dir   = "/var/lib/discovery"
retry_join = {servers}

# Address for other agents. GetRouteIP selects the one from which this machine reaches the servers.
bind_addr = {address}

# All TLS connections need a certificate from the cluster's CA on both sides.
{tls}
# Requests need a token with a rule that allows them.
acl {{
  enabled        = true
  default_policy = "deny"

  # A token from "discovery acl set-agent-token" survives restarts, until that token changes in these files.
  enable_token_persistence = true
{replication}}}

# Metrics for Prometheus at /v1/agent/metrics?format=prometheus.
telemetry {{
  prometheus_retention_time = "60s"
  disable_hostname          = true
}}

# Count the lookups of services, for "discovery callers".
callers {{
  enabled = true
}}
"""
_SERVER: Final = """
# The servers elect the first leader when this number of them has joined.
server           = true
bootstrap_expect = {count}

# The servers detect a failed leader within about a second.
performance {{
  raft_multiplier = 1
}}

# HTTPS for operators, their browsers and Prometheus.
addresses {{
  https = "{https_address}"
}}
ports {{
  https = {https_port}
}}
ui_config {{
  enabled = true
}}
{origins}
# Snapshots of the last two days.
backup {{
  directory = "{backup_dir}"
  interval  = "1h"
  retain    = 48
}}

# If the instances do not fit into a UDP response, tell the DNS client to retry over TCP.
dns_config {{
  enable_truncate = true
}}

# Changes of checks and registrations.
history {{
  retention = "30d"
{kv_prefixes}}}
"""
_CLIENT: Final = """
# Allow script checks, but only if they are defined in the files of this directory.
enable_local_script_checks = true

# Keep the services of this machine in the catalog while the agent restarts. To decommission the machine, see "init -retire".
leave_on_terminate = false

dns_config {
  # While no server responds, return the last known instances, up to this age. By default, DNS returns an error (SERVFAIL).
  serve_stale_for = "72h"

  # If the instances do not fit into a UDP response, tell the DNS client to retry over TCP.
  enable_truncate = true
}
"""
_SITE: Final = """\
# This file is yours: "discovery init" creates it once, and keeps your settings.
# The agent reads it after {role}.hcl and secrets.hcl. A value here replaces theirs, and a list is added to theirs.
# To use a suggestion, remove the "#" before it, and restart the agent. Write each block, such as backup, only once.
# Git may track this file, so put tokens in tokens.hcl instead, which the agent also reads and git ignores.

# Address for other agents, if the agent cannot choose one, or should use another.
#bind_addr = "{{{{ GetInterfaceIP `eth0` }}}}"
"""
_SITE_BY_ROLE: Final = {
    "server": """
# Command that copies each backup elsewhere, so that it remains if all machines are lost.
#backup { args = ["sh", "-c", "scp $DISCOVERY_BACKUP_FILE backups.example.com:"] }

# Prefixes of the keys whose earlier values are recorded, for "discovery kv rollback".
#history { kv_prefixes = ["config/"] }

# Slower detection of a failed leader, for slow machines and networks.
#performance { raft_multiplier = 5 }
""",
    "client": """
# Longest time for which DNS returns the last known instances while no server responds.
#dns_config { serve_stale_for = "24h" }
""",
}
_SECONDARY: Final = """
# Datacenter that owns the tokens, policies, intentions and roots of the mesh. The servers here have copies.
primary_datacenter = {primary}
"""
_WAN: Final = """
# Servers of the other datacenters.
retry_join_wan = {servers}
"""
_PROMETHEUS: Final = """\
# This file is yours: "discovery init" creates it once, and later changes only the addresses of the servers in it.
# Paths are relative to this file. To use a suggestion, remove the "#" before it, and send Prometheus SIGHUP.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

# Alertmanager that receives the alerts.
#alerting: {{alertmanagers: [{{static_configs: [{{targets: ["localhost:9093"]}}]}}]}}

# Your own rules belong in a further file, such as site-alerts.yml.
rule_files: ["*-alerts.yml"]

scrape_configs:
- job_name: discovery
  scheme: https
  metrics_path: /v1/agent/metrics
  params:
    format: [prometheus]
  authorization:
    credentials_file: discovery.token
  tls_config:
    ca_file: tls/ca.pem
    cert_file: tls/agent.pem
    key_file: tls/agent-key.pem
  static_configs:
  - targets: {targets}

# Instances with the tag "metrics", at http://ADDRESS:PORT/metrics. The filter omits sidecars, which inherit the tag.
# Each server lists them, and Prometheus scrapes each one once. Only the servers receive the token and the certificate.
- job_name: services
  # With honor_labels, a service could claim the job "discovery" and raise its alerts.
  honor_labels: false
  sample_limit: 20000
  body_size_limit: 20MB
  relabel_configs:
  - {{source_labels: [__meta_consul_service], target_label: service}}
  - {{source_labels: [__meta_consul_node], target_label: node}}
  http_sd_configs:
{sources}"""
# Prometheus 2.42 has no default for `type` in this place.
_TARGET_SOURCE: Final = """\
  - url: https://{address}/v1/discovery/prometheus?tag=metrics&filter=Service.Kind!=%22connect-proxy%22
    refresh_interval: 30s
    authorization: {{type: Bearer, credentials_file: discovery.token}}
    tls_config: {{ca_file: tls/ca.pem, cert_file: tls/agent.pem, key_file: tls/agent-key.pem}}
"""
_RESOLVERS: Final = {
    "systemd-resolved": """\
[Resolve]
DNS=127.0.0.1:8600
Domains=~{domain}
""",
    "dnsmasq": """\
server=/{domain}/127.0.0.1#8600
# Allow private addresses even if stop-dns-rebind is set.
rebind-domain-ok=/{domain}/
""",
    "unbound": """\
server:
  do-not-query-localhost: no
  # Allow this unsigned zone and its private addresses.
  domain-insecure: "{domain}"
  private-domain: "{domain}"
  local-zone: "{domain}" transparent
  # Otherwise unbound may avoid the agent for 15 minutes after an outage.
  infra-keep-probing: yes
stub-zone:
  name: "{domain}"
  stub-addr: 127.0.0.1@8600
""",
}


def format_configuration(cluster: Cluster, role: str, *, address: str = "", name: str = "") -> str:
    """Return the settings of a `server` or `client` as HCL, without secrets.

    `address` is the IP address of its host and `name` the DNS name, as far as they are known.
    """
    is_ipv6 = any(":" in host for host in (address, *cluster.servers))
    text = _COMMON.format(
        notice=NOTICE,
        site_file=SITE_FILE,
        title="Server. The servers replicate the catalog and the KV store, and need a quorum to work."
        if role == "server"
        else "Client agent for a machine that runs services. It registers them, and forwards requests to the servers.",
        config_dir=cluster.config_dir,
        replication="\n  enable_token_replication = true\n" if cluster.primary and role == "server" else "",
        tls=format_tls(cluster.config_dir),
        datacenter=json.dumps(cluster.datacenter),
        domain=json.dumps(cluster.domain),
        servers=json.dumps(cluster.servers),
        address=json.dumps(address or ROUTE_TEMPLATE),
    )
    if cluster.primary:
        text += _SECONDARY.format(primary=json.dumps(cluster.primary))
    if role != "server":
        return text + _CLIENT
    if cluster.wan_servers:
        text += _WAN.format(servers=json.dumps(cluster.wan_servers))
    prefixes = json.dumps(cluster.history_prefixes, ensure_ascii=False)
    return text + _SERVER.format(
        count=len(cluster.servers),
        https_address=address or ("::" if is_ipv6 else "0.0.0.0"),
        https_port=HTTPS_PORT,
        origins=f'http_config {{\n  allowed_origins = ["https://{format_https_address(name)}"]\n}}\n' if name else "",
        backup_dir=cluster.backup_dir,
        kv_prefixes=f"\n  kv_prefixes = {prefixes}\n" if cluster.history_prefixes else "",
    )


def format_site(role: str) -> str:
    """Return the first content of the operator's file for a `server` or `client`. It has only suggestions, as comments."""
    return _SITE.format(role=role) + _SITE_BY_ROLE[role]


def format_tls(config_dir: str) -> str:
    """Return the HCL block for mTLS with the files in the directory `tls` of `config_dir`."""
    return _TLS.format(config_dir=json.dumps(config_dir, ensure_ascii=False)[1:-1])


def format_secrets(role: str, gossip_key: str, tokens: Mapping[str, str], own_tokens: Mapping[str, str], node: str = "") -> str:
    """Return the secrets of a `server` or `client` as HCL.

    `tokens` are the shared tokens, with the keys `management`, `agent`, `dns` and `metrics`. `own_tokens` are this host's entries
    of `acl.tokens`, which add to the shared ones or replace them. `node` is the only node that the host's agent token may write.
    """
    own = {"agent": tokens["agent"], "dns": tokens["dns"], **own_tokens}
    blocks = {"tokens": own}
    if role == "server":
        own["initial_management"] = tokens["management"]
        blocks["initial_tokens"] = {name: tokens[name] for name in ("agent", "dns", "metrics")}
    lines = [
        f"{NOTICE} Your settings belong in {SITE_FILE}, which overrides it.",
        "# Only the user of the agent may read this file.",
        "# The token agent_recovery works only with the agent that has this file, but also while no server responds.",
        f"encrypt = {json.dumps(gossip_key)}",
        *(("# The token agent may register only this node.", f"node_name = {json.dumps(node)}") if node else ()),
        "acl {",
    ]
    for block, values in blocks.items():
        lines += [f"  {block} {{", *(f"    {key} = {json.dumps(value)}" for key, value in values.items()), "  }"]
    return "\n".join([*lines, "}\n"])


def format_prometheus(cluster: Cluster) -> str:
    """Return a configuration of Prometheus that scrapes the servers and the services. Client agents listen only on loopback."""
    addresses = [format_https_address(host) for host in cluster.servers]
    sources = "".join(_TARGET_SOURCE.format(address=address) for address in addresses)
    return _PROMETHEUS.format(targets=json.dumps(addresses), sources=sources)


def format_resolver_files(cluster: Cluster) -> dict[str, str]:
    """Return a configuration file for each supported DNS resolver. The key is the file's name.

    Each file makes the resolver forward queries for the cluster's domain to the agent on the same machine.
    """
    return {f"{program}.conf": f"{NOTICE}\n{text.format(domain=cluster.domain)}" for program, text in _RESOLVERS.items()}


def read_monitoring_files() -> dict[str, bytes]:
    """Return the alert rules and the dashboard by their file names."""
    return {
        name: (_MONITORING_DIRECTORY / name).read_bytes() for name in ("agent-alerts.yml", "raft-alerts.yml", "dashboard.json")
    }


def format_https_address(host: str) -> str:
    """Return the host and the HTTPS port of a server, as in a URL."""
    return f"[{host}]:{HTTPS_PORT}" if ":" in host else f"{host}:{HTTPS_PORT}"
