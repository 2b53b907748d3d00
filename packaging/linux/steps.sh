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
create_folders() {
    install -d -m 750 -o root -g discovery /etc/discovery
    install -d -m 750 -o discovery -g discovery /var/lib/discovery
    echo "Configure the agent in /etc/discovery, then run: systemctl enable --now discovery"
}

reload_units() {
    if has_systemd; then
        systemctl daemon-reload
    fi
}

# Release 0.5.0 does not handle the unit's RestartKillSignal. SIGUSR2 is the bit 0x800 in the mask of handled signals.
is_killed_by_restart_signal() {
    grep -qs '^SigCgt:.*[0-7]..$' "/proc/$(systemctl show --value --property=MainPID discovery.service)/status"
}

# A stop and a start would not work, because Debian's wrapper does not start a disabled unit.
restart_with_sigterm() (
    override=/run/systemd/system/discovery.service.d/upgrade.conf
    trap 'rm -f "$override"; reload_units' EXIT
    mkdir -p "$(dirname "$override")"
    printf '[Service]\nRestartKillSignal=SIGTERM\n' >"$override"
    reload_units
    control_agent restart
)

# A running agent loads modules on demand, and cannot use those of a different version.
restart_running_agent() {
    reload_units
    if has_systemd && systemctl --quiet is-active discovery.service; then
        if is_killed_by_restart_signal; then
            restart_with_sigterm
        else
            control_agent restart
        fi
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
