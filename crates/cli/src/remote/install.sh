# Runs as root on a host that `stack node add` or `stack cluster create` sets up, through `sh -c`. Standard input has a line with
# the token, then an archive with the programs and `install`. No single quotes here: the whole text stands between two.
# $1: the processor that the programs are for. The rest is the command of `stack` that follows.
set -eu
processor=$1
shift
if [ "$(uname -m)" != "$processor" ]; then
    echo "error: this host has a processor of the kind $(uname -m), the programs are for $processor" >&2
    echo "hint: --from DIRECTORY says where the programs of a release for $(uname -m) are" >&2
    exit 1
fi
IFS= read -r token
directory=$(mktemp -d)
trap "rm -rf \"$directory\"" EXIT
tar -xf - -C "$directory"
# The hints of a command that succeeds are for a manual setup.
without_hints() {
    "$@" 2>"$directory/messages" || { code=$?; cat "$directory/messages" >&2; exit $code; }
    sed "/^hint: /d" "$directory/messages" >&2
}
without_hints sh "$directory/install" --from "$directory" >&2
if [ ! -d /run/systemd/system ] && ! pidof stackd >/dev/null; then
    rm -f /run/stack/stackd.sock
    setsid /usr/local/bin/stackd </dev/null >>/var/log/stackd.log 2>&1 &
    echo "note: stackd was started, and writes to /var/log/stackd.log; without systemd nothing starts it after a reboot" >&2
fi
tries=0
while [ ! -S /run/stack/stackd.sock ]; do
    tries=$((tries + 1))
    if [ $tries -gt 60 ]; then
        echo "error: stackd does not start on this host" >&2
        exit 1
    fi
    sleep 1
done
stack() { /usr/local/bin/stack --socket /run/stack/stackd.sock "$@"; }
case $1 in
join)
    shift
    printf "%s" "$token" | stack cluster join --token-file - "$@"
    ;;
create)
    operator=$2
    # Unlike a flag, the programs of an earlier release ignore it.
    [ -z "$3" ] || export STACK_REACHED_AT="$3"
    shift 3
    without_hints stack cluster init "$@" >&2
    without_hints stack context export "$operator"
    ;;
esac
