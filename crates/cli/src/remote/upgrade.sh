# Runs as root on a host of release 0.3.0, through `sh -c`. No single quotes here: the whole text stands between two.
#   stage NODE KIB      unpacks the archive on standard input, checks it and the host, and prints its version
#   restart SECONDS     installs it and restarts the daemon. Without `confirm` in that time, the previous programs return
#   confirm             keeps the new programs
#   roll-back SECONDS   has the previous programs return now, and waits for that
# The first one to rename the file `trial` decides it. Standard output has the reason of a failure.
set -eu
bin=/usr/local/bin
work=$bin/.stack-upgrade-ssh
programs="stack stackd stack-shim stack-tunnel stack-proxy"
fail() {
    echo "$*"
    exit 1
}

is_running() { [ -e "/proc/$1/exe" ]; }
restart_daemon() {
    if [ -d /run/systemd/system ]; then
        systemctl restart --no-block stackd.service
        return
    fi
    for pid in $(pidof stackd); do
        kill "$pid" || continue
        tries=0
        while is_running "$pid"; do
            tries=$((tries + 1))
            [ $tries != 150 ] || kill -9 "$pid" || true
            sleep 0.1
        done
    done
    setsid $bin/stackd </dev/null >>/var/log/stackd.log 2>&1 &
}

put_back() {
    # The last controller marks the log as unreadable for them.
    if grep -qs "\"protocol\"" /var/lib/stack/format.json; then
        echo "it keeps the new programs, because the previous ones cannot read its state any more"
        return
    fi
    for name in $programs; do
        [ ! -e "$work/previous/$name" ] || mv -f "$work/previous/$name" "$bin/$name" || [ "$work/previous/$name" -ef "$bin/$name" ]
    done
    sync
    restart_daemon
    echo "it has its previous programs again"
}

watch() {
    if sh $work/new/install --from $work/new --no-start && sync && restart_daemon; then
        left=$1
        while [ -e $work/trial ] && [ "$left" -gt 0 ]; do
            left=$((left - 1))
            sleep 1
        done
    fi
    mv $work/trial $work/failed 2>/dev/null || [ -e $work/failed ] || return 0
    put_back >$work/ending.new
    rm -rf $work/new $work/previous
    mv $work/ending.new $work/ending
}

case $1 in
stage)
    [ ! -e /usr/bin/stackd ] || [ -e $bin/stackd ] || fail "its programs belong to a package. Upgrade that package on the host first"
    [ -e $bin/stackd ] || fail "it has no $bin/stackd"
    if [ -e $work/trial ] && is_running "$(cat $work/trial)"; then
        fail "it still tries the programs of another upgrade"
    fi
    rm -rf $work
    # The installation makes a second copy.
    needed=$((2 * $3 + 65536))
    free=$(df -Pk $bin | { read -r _ && read -r _ _ _ free _ && echo "$free"; })
    [ "$free" -ge $needed ] || fail "$bin has $((free / 1024)) MiB free, and the upgrade needs $((needed / 1024)) MiB"
    mkdir -p $work/new
    trap "rm -rf $work" EXIT
    tar -xf - -C $work/new
    $work/new/stackd --check-upgrade >$work/release || fail "the new stackd does not run there"
    for name in $programs; do
        "$work/new/$name" --version | grep -q "^$name " || fail "the new $name does not run there"
    done
    node=$($work/new/stack --socket /run/stack/stackd.sock cluster upgrade --print-node-id) || fail "its stackd does not respond"
    [ "$node" = "$2" ] || fail "ssh has reached another host. Name the right one with --ssh"
    trap - EXIT
    cat $work/release
    ;;
restart)
    mkdir $work/previous
    for name in $programs; do
        [ ! -e "$bin/$name" ] || ln "$bin/$name" "$work/previous/$name"
    done
    # The watchdog waits for its file.
    { until [ -e $work/trial ] || [ -e $work/failed ]; do sleep 0.1; done; watch "$2"; } </dev/null >$work/log 2>&1 &
    echo $! >$work/trial
    ;;
confirm)
    mv $work/trial $work/accepted 2>/dev/null || fail "it has gone back to its previous programs before the confirmation"
    rm -rf $work
    ;;
roll-back)
    mv $work/trial $work/failed 2>/dev/null || true
    left=$2
    until [ -e $work/ending ]; do
        [ "$left" -gt 0 ] || fail "its previous programs have not returned; see $work/log there"
        left=$((left - 1))
        sleep 1
    done
    cat $work/ending
    ;;
esac
