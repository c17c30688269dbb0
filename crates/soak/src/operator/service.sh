#!/bin/sh
# service serve|slow|save|crash|once|probe: the program of every generated service. rows.rs parses its output.
# TASK is `STACK/SERVICE SEAT HOST REVISION`, and STORES has a `MODE,DIRECTORY,STORE` for each mount.
# MODE tells a probe the mode of its task.
mode=$1
# shellcheck disable=SC2086
set -- $TASK
seat=$2 writer="${1#*/}@$3#$RANDOM$RANDOM" number=0

# With FSYNC, only a row on the disk is acknowledged, also by a probe.
flush() { [ -z "$FSYNC" ] || sync "$1" "${1%/*}"; }

append() {
    number=$((number + 1))
    for access in $STORES; do
        directory=${access#*,}
        row="row ${access##*,} $seat $writer $number ;"
        # The first newline ends a row that a full disk has cut short. The log acknowledges the row.
        case $access in rw,*) printf '\n%s\n' "$row" >>"${directory%,*}/rows" && flush "${directory%,*}/rows" && echo "$row" ;; esac
    done
}

case $mode in
probe)
    echo "task $TASK"
    [ "$MODE" != save ] || echo idle
    for access in $STORES; do
        directory=${access#*,}
        echo "store ${access%%,*} ${access##*,}"
        [ ! -e "${directory%,*}/rows" ] || { cat "${directory%,*}/rows" && flush "${directory%,*}/rows"; } || exit 1
        echo
    done
    echo end
    ;;
crash)
    append
    exit 1
    ;;
once)
    seat=job
    append
    ;;
save)
    # The delay lets the cluster act on the belief that nothing was written.
    trap 'sleep 1; append; exit 0' TERM
    sleep 1000000 &
    wait
    ;;
*)
    last_rows=0
    [ "$mode" = serve ] || last_rows=8
    trap 'for _ in $(seq $last_rows); do sleep 0.25; append; done; append; exit 0' TERM
    while :; do
        append
        sleep 0.4 &
        wait
    done
    ;;
esac
