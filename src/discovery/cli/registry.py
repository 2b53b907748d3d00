"""All top-level commands with their modules and synopses. A module is imported when its command is called."""

from collections.abc import Mapping
from typing import Final

from .action import LazyCommand

COMMANDS: Final[Mapping[str, LazyCommand]] = {
    "acl": LazyCommand("acl:ACL", "Manages ACL tokens, policies, roles and auth methods"),
    "agent": LazyCommand("agent:AGENT", "Runs an agent"),
    "catalog": LazyCommand("catalog:CATALOG", "Lists the datacenters, nodes and services of the catalog"),
    "check": LazyCommand("check:CHECK", "Runs health checks of the agent"),
    "completion": LazyCommand("completion:COMPLETION", "Prints a completion script for bash, zsh or fish"),
    "config": LazyCommand("discovery.features.mesh.commands.config_entries:CONFIG", "Manages central configuration entries"),
    "connect": LazyCommand(
        "discovery.features.mesh.commands.connect:CONNECT",
        "Runs proxies of the service mesh and manages its certificate authority",
    ),
    "debug": LazyCommand(
        "discovery.features.diagnostics.commands.debug:DEBUG", "Collects a bundle for a bug report, without secrets"
    ),
    "doctor": LazyCommand("discovery.features.diagnostics.commands.doctor:DOCTOR", "Finds problems of an agent and its cluster"),
    "event": LazyCommand("event:EVENT", "Fires a user event"),
    "force-leave": LazyCommand("members:FORCE_LEAVE", "Forces a failed member into the left state"),
    "info": LazyCommand("info:INFO", "Shows runtime information about the agent"),
    "intention": LazyCommand(
        "discovery.features.mesh.commands.intention:INTENTION",
        "Manages intentions, which allow or deny connections between services",
    ),
    "join": LazyCommand("members:JOIN", "Joins the agent to a cluster"),
    "keygen": LazyCommand("keyring:KEYGEN", "Generates a gossip encryption key"),
    "keyring": LazyCommand("keyring:KEYRING", "Manages gossip encryption keys"),
    "kv": LazyCommand("kv:KV", "Reads and writes the key-value store"),
    "leave": LazyCommand("members:LEAVE", "Makes the agent leave the cluster and stop"),
    "lock": LazyCommand("lock:LOCK", "Runs a program while holding a lock"),
    "login": LazyCommand("discovery.features.login.commands:LOGIN", "Creates a token for credentials of a different system"),
    "logout": LazyCommand("discovery.features.login.commands:LOGOUT", "Deletes a token that `login` created"),
    "maint": LazyCommand("maint:MAINT", "Enables and disables maintenance mode"),
    "man": LazyCommand("man:MAN", "Prints the manual page"),
    "members": LazyCommand("members:MEMBERS", "Lists the members of the gossip pool"),
    "migrate": LazyCommand("discovery.features.migration.commands:MIGRATE", "Moves a running cluster to discovery"),
    "monitor": LazyCommand("monitor:MONITOR", "Streams the log of the agent"),
    "operator": LazyCommand("operator:OPERATOR", "Manages the servers: Raft peers and autopilot"),
    "reload": LazyCommand("info:RELOAD", "Reloads the configuration of the agent"),
    "rtt": LazyCommand("rtt:RTT", "Estimates the round-trip time between two nodes"),
    "services": LazyCommand("services:SERVICES", "Registers, drains and deregisters services of the agent"),
    "snapshot": LazyCommand("snapshot:SNAPSHOT", "Saves, restores and inspects snapshots of the server state"),
    "sql": LazyCommand("discovery.features.sql.commands:SQL", "Queries the catalog, keys, sessions and members with SQL"),
    "tls": LazyCommand("tls:TLS", "Creates certificate authorities and certificates"),
    "troubleshoot": LazyCommand(
        "discovery.features.diagnostics.commands.troubleshoot:TROUBLESHOOT", "Diagnoses network problems"
    ),
    "validate": LazyCommand("validate:VALIDATE", "Validates configuration files and directories"),
    "version": LazyCommand("version:VERSION", "Shows the version"),
    "watch": LazyCommand("watch:WATCH", "Shows selected data, or runs a program whenever it changes"),
}
