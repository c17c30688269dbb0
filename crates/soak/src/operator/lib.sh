# The vocabulary of the operator, and of the scripts that reproduce its findings. Needs root and jq.
# WORK is an empty directory, `cluster` a free name, BUSYBOX a static busybox, and `stack` is in PATH.
export WORK STACK_CONFIG_DIR=$WORK/config
hosts=$WORK/hosts
. "${BASH_SOURCE[0]%/*}/incidents.sh"
. "${BASH_SOURCE[0]%/*}/traffic.sh"

# Asks the daemon of the host `via`, or without one the context. Presses Ctrl-C after `limit` seconds.
stack() {
    local target=(--context "$cluster")
    [ -z "${via:-}" ] || target=(--socket "$hosts/$via/run/stackd.sock")
    timeout --foreground --signal INT --kill-after 5 "${limit:-40}" stack "${target[@]}" "$@"
}
dev() { command stack dev "$@" --name "$cluster" --state-dir "$hosts"; }

# up HOSTS CONTROLLERS [OPTION...]
up() {
    mkdir -p "$WORK"/{image/bin,srv,backups,project/site} && cd "$WORK/project" || return
    dev up --isolated --nodes "$1" --controllers "$2" --timeout 180 "${@:3}" || return
    cp "$BUSYBOX" "$WORK/image/bin/busybox" && install "${BASH_SOURCE[0]%/*}/service.sh" "$WORK/image/bin/service" || return
    for program in sh cat kill seq sleep; do ln -s busybox "$WORK/image/bin/$program"; done
    tar -C "$WORK/image" -cf "$WORK/image.tar" . || return
    within 120 stack image import "$WORK/image.tar" box:1
    # A key pair for tests only. A passphrase would cost seconds of CPU time.
    echo age1y7gyatha8uect5ndkhzmuk6hyty2l84m2p4xwwdn8lmcqg2ljgmsxmx6dw >"$WORK/public-key"
    echo AGE-SECRET-KEY-19QKXFJUU4CWW5096WM3CGQLCA8CLRRWRH2YMZ5DCEYD4LQPLY9GSPF6WKR >"$WORK/secret-key"
}

# within SECONDS COMMAND...: repeats the command until it succeeds.
within() {
    local end=$((SECONDS + $1))
    shift
    until "$@"; do
        [ $SECONDS -lt $end ] || return 1
        sleep 0.4
    done
}

# Hosts are chosen by what they have, because placement differs from run to run.
nth() { jq -er --argjson n "$2" "[$1] | unique | select(length > 0) | .[\$n % length]"; }
host_of() {
    stack ps --format json | nth ".[] | select(.service == \"$1\" and .desired == \"running\").node // empty" 0 ||
        stack volume ls --format json | nth '.[].nodes[]' 0
}
leader() { stack node ls --format json | nth '.[] | select(.leader).name' 0; }
# other_host VOLUME N: a host that is up and does not have the volume, and that tasks may run on.
other_host() {
    local taken
    taken=$(stack volume ls --format json | jq -c "[first(.[] | select(.name == \"$1\")).nodes[], \"${spared:-}\"]")
    stack node ls --format json | nth "[.[] | select(.readiness == \"ready\").name] - $taken | .[]" "$2"
}
is() { stack node ls --format json | jq -e "any(.name == \"$1\" and .readiness == \"$2\")" >/dev/null; }
have_reported() { ! stack doctor 2>&1 | grep -q 'not reported'; }

# small_disk HOST: moves its state to a file system that `fill_disk` can fill.
small_disk() {
    local state=$hosts/$1/state
    dev kill "$1" && mv "$state" "$state.old" && mkdir "$state" && mount -t tmpfs -o size="${2:-256}m",mode=700 tmpfs "$state" &&
        cp -a "$state.old/." "$state" && rm -r "$state.old" && dev restart "$1"
}
fill_disk() { cat /dev/zero >"$hosts/$1/state/ballast" 2>/dev/null || true; }
free_disk() { rm -f "$hosts/$1/state/ballast"; }
revive() { dev ls --format json | jq -e "any(.name == \"$1\" and .pid)" >/dev/null || dev restart "$1" --daemon; }
lose_disk() { dev kill "$1" && find "$hosts/$1/state" -mindepth 1 -delete && dev restart "$1"; }

# Gives each host programs of its own, which an upgrade may replace.
own_programs() {
    local host from
    from=$(dirname "$(type -P stack)")
    mkdir "$WORK/programs" && cp "$from"/{stack,stackd,stack-shim,stack-tunnel,stack-proxy} "$WORK/programs" || return
    for host in $(dev ls --format json | jq -r '.[].name'); do
        cp -rl "$WORK/programs" "$hosts/$host/bin" && dev restart "$host" --daemon && within 120 is "$host" ready || return
    done
}
# make_release NAME: the same programs, but the shim has another digest.
make_release() {
    cp -rl "$WORK/programs" "$WORK/$1" && cp --remove-destination "$WORK/programs/stack-shim" "$WORK/$1" && echo "$1" >>"$WORK/$1/stack-shim"
}
# without_release NAME: the members whose daemon has not been started beside that shim, or that have not installed it.
without_release() {
    local host pid
    for host in $(stack node ls --format json | jq -r '.[].name'); do
        pid=$(dev ls --format json | jq -r ".[] | select(.name == \"$host\").pid")
        cmp -s "$WORK/$1/stack-shim" "$(dirname "$(readlink "/proc/$pid/exe")")/stack-shim" &&
            cmp -s "$WORK/$1/stack-shim" "$hosts/$host/bin/stack-shim" || echo "$host"
    done
}
upgrade_has_ended() { stack cluster upgrade --status >/dev/null; [[ $? = [046] ]]; }

# join HOST ROLE
join() {
    local address
    address=$(stack cluster info --format json | nth '.controllers[] | select(.leader).address' 0) &&
        stack cluster token "$2" --quiet >"$WORK/token" &&
        via=$1 stack cluster join --token-file "$WORK/token" "$address"
}

# The rest is for scripts. They check less than the oracle, and print what a person needs to judge the rest.
begin() {
    WORK=$(mktemp -d -p /var/tmp soak.XXXXXX) cluster=soak-$$ BUSYBOX=${BUSYBOX:-$(command -v busybox)}
    export STACK_CONFIG_DIR=$WORK/config
    hosts=$WORK/hosts
    trap 'cd / && dev down && rm -r "$WORK"' EXIT
}
running() { stack ps --format json | jq -r '.[] | select(.desired == "running" and .state == "running").id'; }
is_at_rest() { stack services --format json | jq -e 'all(.converged or .unplaced)' >/dev/null; }
# Saves what each task reads, in now/. Earlier rows are in `acknowledged`.
look() {
    within 8 is_at_rest
    cat "$WORK"/now/* >>"$WORK/acknowledged" 2>/dev/null
    for name in $(stack ls --format json | jq -r '.[].name'); do limit=5 stack logs "$name" --no-prefix; done >>"$WORK/acknowledged"
    rm -rf "$WORK/now" && mkdir "$WORK/now" && : >"$WORK/now/nobody"
    for task in $(running); do limit=5 stack exec "$task" service probe >"$WORK/now/$task"; done
}
show() {
    stack ps && stack volume ls && stack status
    for file in "$WORK"/now/*; do grep -E '^(task|row) ' "$file" | cut -d ' ' -f 1-4 | uniq -c; done
}
fault() { echo "FAULT: $*" && exit 1; }
rows_of() { grep -h "^row $1 .* ;" "${@:2}" | sort -u; }
readers_of() { grep -l "^store .. $1\$" "$WORK"/now/*; }
# Each task that mounts the store has all its acknowledged rows. Without a task, a listed copy has.
expect_rows() {
    local files
    files=$(readers_of "$1") || {
        files=$WORK/copies
        stack volume ls --format json | jq -r '.[] | .name + " - --live --node " + (.nodes + [.copies[]?.node] | unique[])' |
            while read -ra copy; do stack volume backup "${copy[@]}"; done | tr '\0' '\n' >"$files"
    }
    for file in $files; do
        [ -z "$(comm -23 <(rows_of "$1" "$WORK/acknowledged") <(rows_of "$1" "$file"))" ] || fault "rows of $1 are missing"
    done
}
expect_one_writer() {
    for file in $(readers_of "$1"); do
        awk -v store="$1" '$2 == store && $3 != "job" && last[$3] != $4 { if (seen[$4]++) exit 1; last[$3] = $4 }' "$file" ||
            fault "$1 had two writers"
    done
}
expect_sharing() {
    [ "$(for file in $(readers_of "$1"); do head -n 1 "$file" | cut -d ' ' -f 4; done | sort -u | wc -l)" -le 1 ] ||
        fault "the tasks with $1 are on several hosts"
    expect_rows "$1"
}
