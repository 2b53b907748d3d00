# shellcheck shell=sh
# The steps of an installation, an upgrade and a removal. Each script of the Debian package and the rpm begins with this file.
set -e

has_systemd() {
    [ -d /run/systemd/system ]
}

# Debian's wrapper obeys the administrator's policy-rc.d.
control_agent() {
    "$(command -v deb-systemd-invoke || echo systemctl)" "$1" discovery.service
}

create_user() {
    getent group discovery >/dev/null || groupadd --system discovery
    getent passwd discovery >/dev/null ||
        useradd --system --gid discovery --home-dir /var/lib/discovery --shell /usr/sbin/nologin discovery
    # A user that existed before needs the group too, to read the configuration outside the unit.
    case " $(id -nG discovery) " in
    *" discovery "*) ;;
    *) gpasswd --add discovery discovery ;;
    esac
}

# Only for the first installation, so that an upgrade preserves the administrator's owners and modes. No step removes the data
# directory or its owner: it may contain the last copy of the cluster's data.
create_directories() {
    install -d -m 750 -o root -g discovery /etc/discovery
    install -d -m 750 -o discovery -g discovery /var/lib/discovery
    echo "Configure the agent in /etc/discovery, then run: systemctl enable --now discovery"
}

reload_units() {
    if has_systemd; then
        systemctl daemon-reload
    fi
}

# Before version 244, systemd restarts with SIGTERM, so the cluster could drop the agent's services and locks. An agent that has
# received SIGUSR2 ignores that SIGTERM. Not on Debian, where policy-rc.d may deny the restart and leave the agent stopped.
announce_restart() {
    if ! command -v deb-systemd-invoke >/dev/null &&
        [ -z "$(systemctl show --property=RestartKillSignal discovery.service)" ]; then
        systemctl kill --kill-who=main --signal=USR2 discovery.service || true
    fi
}

# A running agent loads modules on demand, and cannot use those of a different version.
restart_running_agent() {
    reload_units
    if has_systemd && systemctl --quiet is-active discovery.service; then
        announce_restart
        control_agent restart
    fi
}

stop_agent() {
    if has_systemd; then
        control_agent stop
    fi
}

disable_unit() {
    rm -f /etc/systemd/system/multi-user.target.wants/discovery.service
}
