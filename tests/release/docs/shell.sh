# Functions for the scripts that steps.py builds, and for scenarios.
set -euo pipefail
PS4='+ ${SECONDS}s: '
exec {BASH_XTRACEFD}>&2
scratch=$(mktemp -d "$HOME/../shell.XXXX")

# Usage: retry COMMAND. Repeat a command line until it succeeds, for at most `retry_seconds`.
retry() {
    local deadline=$((SECONDS + ${retry_seconds:-60}))
    until eval "$1"; do
        ((SECONDS < deadline)) || return 1
        sleep 0.3
    done
}

# Usage: expect_output COMMAND SHOWN PATTERN. Repeat a command line until its output matches.
expect_output() {
    { set +x; } 2>/dev/null
    local shown_command=$1 shown_pattern=$3
    echo "+ ${SECONDS}s: $1"
    rm -f "$scratch/first"
    if ! retry has_shown_output; then
        printf '%s\n' "--- first output" "$(<"$scratch/first")" "--- last output" "$(<"$scratch/last")" "--- the page shows" "$2"
        return 1
    fi
    cat "$scratch/last"
    set -x
}

has_shown_output() {
    eval "$shown_command" >"$scratch/last" 2>&1
    [ -e "$scratch/first" ] || cp "$scratch/last" "$scratch/first"
    grep -Pzq -- "$shown_pattern" "$scratch/last"
}

write_file() {
    mkdir -p "$(dirname "$1")"
    printf %s "$2" >"$1"
}

# Sets `background_log` to the file with the output, and `background_pid`.
start_in_background() {
    background_log=$(mktemp -p "$HOME" background-XXXX.log)
    eval "$1" >"$background_log" 2>&1 &
    background_pid=$!
}

set -x
