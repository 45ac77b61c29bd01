# shellcheck shell=bash
# What the scripts in this folder share. Sourcing it moves to the root of the repository.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
exec </dev/null

root="$PWD"
target="$(realpath -m "${CARGO_TARGET_DIR:-target}")"
# What .ci/tools installs.
python="$root/target/python/bin"
export PATH="$PATH:$root/target/tools/bin:/usr/sbin"
# The release whose programs have to keep working, and from which the night upgrades a mesh.
release=c761a22f

# A directory that is removed at the end, after the script's background processes have been stopped.
dir="$(mktemp -d)"
clean_up() {
    jobs -p | xargs -r kill 2>/dev/null || true
    wait
    rm -rf "$dir"
}
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# Succeeds if the command does. Otherwise it says what is skipped for want of what, and with NO_SKIPS it ends the script.
#
#   can "the live page" chromedriver command -v chromedriver
can() {
    "${@:3}" >/dev/null 2>&1 && return
    echo "SKIPPED: $1, which needs $2"
    [[ -z "${NO_SKIPS:-}" ]] || exit 1
    return 1
}
# Prints what these logs say was skipped. A client is not tested for a feature that it lacks.
skips() { grep -sh SKIPPED "$@" | grep -v 'the driver lacks' || true; }
has() { hash "$@"; }
has_nodejs() { has npm && printf 'v26\n%s\n' "$(node --version)" | sort --check --version-sort; }
has_namespaces() { has ip nft && ((EUID == 0)) && unshare --net --mount nft list ruleset; }

# Waits until a command succeeds.
await() {
    local deadline=$((SECONDS + 60))
    while ((SECONDS < deadline)); do
        "$@" 2>/dev/null && return
        sleep 0.1
    done
    echo "it did not come true within 60 s: $*" >&2
    tail -n 5 "$dir"/*.log >&2
    return 1
}

same() { [[ "$1" == "$2" ]] || { echo "expected $1, got $2" >&2 && return 1; }; }

# The command has to fail, with this text.
refused() {
    local output
    if output="$("${@:2}" 2>&1)" || [[ $output != *"$1"* ]]; then
        same "$1" "$output"
    fi
}

# Waits for the `started` event in a node's JSON output, and prints one of its fields.
started() {
    await grep -q '"started"' "$2"
    grep -m1 '"started"' "$2" | grep -o "\"$1\":\"[^\"]*" | sed -n '1s/.*"//p'
}

# Starts a single keeper that serves HTTP, with any further flags, and sets `url`.
start_gateway() {
    "$1" secret new --out "$dir/mesh.secret" >/dev/null
    "$1" --json node --listen 127.0.0.1:0 --http 127.0.0.1:0 --elector 1/1 --store "$dir/store" \
        --secret-file "$dir/mesh.secret" "${@:2}" >"$dir/gateway.log" &
    url="$(started http "$dir/gateway.log")"
}

# Saves each block of a page of the manual in a folder, if the line above it says "Save ... as `FILE`".
#
#   save_examples PAGE FOLDER
save_examples() {
    awk -v folder="$2" -F '`' '
        /^```/ { if (is_inside) file = ""; is_inside = !is_inside; next }
        is_inside && file { print > (folder "/" file) }
        !is_inside && /^Save [a-z]+ as `/ { file = $2 }' "$1"
}

# Runs one step, and prints its time: its name, then the command.
run() {
    local began=$SECONDS
    printf '\n==> %s\n    $ %s\n' "$1" "${*:2}"
    "${@:2}"
    printf '<== %s: %d s\n' "$1" "$((SECONDS - began))"
}
