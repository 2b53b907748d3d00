# shellcheck shell=bash
# The version and the files of the Debian package and the rpm. Their build scripts read this file.

# Both formats sort 1.0.0~dev0 before 1.0.0~rc1 and that before 1.0.0, as Python does with 1.0.0.dev0 and 1.0.0rc1.
format_version() {
    sed -E 's/\.?(dev|rc)/~\1/' <<<"$1"
}

write() {
    install -D -m 644 /dev/stdin "$1"
}

# Put the bundle and the other files below a root. The distributions differ in the directories for units and for zsh.
#
#   lay_out BUNDLE ROOT UNIT_DIRECTORY ZSH_DIRECTORY
lay_out() {
    local bundle=$1 root=$2 units=$3 zsh=$4
    install -d "$root" "$root"/usr/{bin,lib}
    cp -a "$bundle" "$root/usr/lib/discovery"
    ln -s ../lib/discovery/discovery "$root/usr/bin/discovery"
    write "$root$units/discovery.service" <"$bundle/discovery.service"
    write "$root/usr/share/doc/discovery/copyright" <"$bundle/LICENSE"
    write "$root/etc/discovery/00-defaults.hcl" <"$(dirname "${BASH_SOURCE[0]}")/00-defaults.hcl"
    "$bundle/discovery" completion bash | write "$root/usr/share/bash-completion/completions/discovery"
    "$bundle/discovery" completion zsh | write "$root$zsh/_discovery"
    "$bundle/discovery" completion fish | write "$root/usr/share/fish/vendor_completions.d/discovery.fish"
    "$bundle/discovery" man | gzip -9n | write "$root/usr/share/man/man1/discovery.1.gz"
}

find_glibc_version() {
    sed -n 's/^GLIBC_VERSION: Final = "\(.*\)"$/\1/p' "$(dirname "${BASH_SOURCE[0]}")/../bundle/interpreter.py"
}

describe() {
    cat <<'TEXT'
Service discovery agent that is compatible with Consul
Services register over HTTP, and clients find healthy instances over DNS or
HTTP. Servers form a Raft cluster that also stores keys and values.
TEXT
}
