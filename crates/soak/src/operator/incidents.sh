# The vocabulary of incidents. `shop` gets releases, `api` outages, and `pager` receives the alerts on each host.
box='image: "box:1", pull_policy: never, stop_grace_period: 0s'

prepare_incidents() {
    mkdir -p "$WORK"/{broken,pager/cgi-bin} && : >"$WORK/pager/got" || return
    printf '#!/bin/sh\necho "$(cat)" >>/pager/got\nprintf "\\r\\n"\n' | install /dev/stdin "$WORK/pager/cgi-bin/alert"
    cat >pager.yml <<END
services:
  pager: {$box, network_mode: host, deploy: {mode: global}, volumes: ["$WORK/pager:/pager"],
    command: [busybox, httpd, -f, -p, "127.0.0.1:9099", -h, /pager]}
END
    cat >api.yml <<END
services:
  api: {$box, environment: {SLOT: "{{.Task.Slot}}"}, volumes: ["$WORK/broken:/broken:ro"],
    deploy: {replicas: 2, restart_policy: {delay: 2s}}, command: [sh, -c, 'until [ -e /broken/\$\$SLOT ]; do sleep 1; done; exit 1']}
END
    stack deploy -n pager pager.yml --stable 0s && stack deploy -n api api.yml --stable 0s && stack alert set --delay 3s &&
        echo http://127.0.0.1:9099/cgi-bin/alert | stack alert add webhook pager && stack alert test &&
        stack token create other --role deployer --stack other --exec --allow image:box >"$WORK/other.token"
}

# release VERSION COMMAND MIGRATION KEYS [FLAG...]: every fourth version moves the target of the published port, and every third has
# fewer replicas.
release() {
    local port=$((8000 + $1 / 4))
    cat >shop.yml <<END
services:
  $service: {$box, environment: {VERSION: "$1", PORT: "$port"}, ports: ["8080:$port"],
    command: [sh, -c, "$2"], pre_start: [{command: [sh, -c, "$3"]}], $4
    deploy: {replicas: $(($1 % 3 ? 4 : 2)), update_config: {parallelism: 2, monitor: 1s}}}
END
    stack deploy -n shop shop.yml --stable 1s "${@:5}"
}
# Whether nothing more happens to the latest release without its operator.
is_decided() { stack rollout status shop --format json | jq -e '.outcome != "in_progress" or .needs_operator' >/dev/null; }
# The service of shop, by its present name.
server() { stack inspect shop | jq -r '"shop/" + if .spec.services.app then "app" else "web" end'; }
task_versions() {
    local task
    for task in $(stack ps shop --format json |
        jq -r '.[] | select(.desired == "running" and .ready and (.service | test("pre-start") | not)).id'); do
        stack exec "$task" sh -c "echo $task \$VERSION"
    done
}
versions() { task_versions | cut -d ' ' -f 2 | sort -u | xargs; }
tasks_in() { task_versions | awk -v version="$1" '$2 == version { print $1 }'; }
# Whether the published port answers with a version. A host prefers its own tasks, which may be canaries, so any host counts.
port_answers() {
    local task
    for task in $(stack ps pager --format json | jq -r '.[] | select(.desired == "running" and .ready).id'); do
        [ "$(limit=10 stack exec "$task" busybox wget -qO- http://127.0.0.1:8080/)" != "$1" ] || return 0
    done
    return 1
}
answers() {
    [ "$(versions)" = "$1" ] || ! echo "shop answers with version $(versions)" || return
    within 30 port_answers "$1" || ! echo "the published port does not lead to version $1"
}
serves() { versions | grep -qw "$1" && port_answers "$1"; }
# recording COMMAND...: keeps its messages for `keeps_or_names`.
recording() {
    local status=0
    "$@" 2>"$WORK/messages" || status=$?
    cat "$WORK/messages" >&2 && return $status
}
# keeps_or_names COUNT: a scaling to the count of the release is none.
keeps_or_names() {
    grep -q "replicas: $1," shop.yml || grep -q "was scaled to $1" "$WORK/messages" ||
        stack inspect shop | jq -e ".spec.services | (.app // .web).mode | [.. | numbers] == [$1]" >/dev/null
}
hosts_of() { stack ps "$1" --format json | jq -r '.[] | select(.desired == "running" and .ready).node'; }
has_left() { ! hosts_of shop | grep -x "$1"; }
has_pager() { hosts_of pager | grep -qx "$1"; }

problems() { stack status --format json | jq "[.problems[] | .problem // . | select($1)]"; }
lacks_problem() { problems "$1" | jq -e 'length == 0' >/dev/null; }
has_problem() { problems "$1" | jq -e 'length > 0' >/dev/null; }
notifications() { jq -s "[.[].notifications[] | .alert.problem + {status, id}] | unique_by(.id) | map(select($1))" "$WORK/pager/got"; }
# Only later notifications count for `was_told_of`.
mark_notifications() { notifications true | jq 'last.id // 0' >"$WORK/last-notification"; }
# break_replicas COUNT
break_replicas() {
    mark_notifications
    for slot in 1 2; do if [ $slot -le "$1" ]; then : >"$WORK/broken/$slot"; else rm -f "$WORK/broken/$slot"; fi; done
}
was_told_of() { notifications ".id > $(cat "$WORK/last-notification") and $1" | jq -e 'length > 0' >/dev/null; }
was_told() { was_told_of ".stack == \"api\" and $1"; }
nft_on() { nsenter --net --target "$(dev ls --format json | jq -er ".[] | select(.name == \"$1\").pid")" nft "$2"; }
# Whatever has become of the other stacks, `mesh` has tasks on several hosts.
block_overlay() {
    echo "services: {idle: {$box, command: [sleep, '99999'], ports: ['8090:80'], deploy: {replicas: 4}}}" >mesh.yml
    stack deploy -n mesh mesh.yml --stable 0s && mark_notifications &&
        nft_on "$1" 'table inet wall { chain in { type filter hook input priority 0; iifname "stackw*" drop; }; }'
}
block_udp() { nft_on "$1" 'table inet wall { chain in { type filter hook input priority 0; iifname eth0 udp dport 4792-4795 drop; }; }'; }
unblock_overlay() { nft_on "$1" 'delete table inet wall'; }
deploy_roaming() {
    echo "services: {web: {$box, command: [busybox, httpd, -f, -p, '80', -h, /bin], ports: ['8091:80'],
        deploy: {placement: {constraints: [node.hostname == $1]}}}}" >roaming.yml
    stack deploy -n roaming roaming.yml --stable 0s
}
roaming_task() { stack ps roaming --all --format json | jq -ec '[.[] | [.id, .pid]]'; }
# stall HOST SECONDS
stall() {
    local pid
    pid=$(dev ls --format json | jq -er ".[] | select(.name == \"$1\").pid") && kill -STOP "$pid" || return
    sleep "$2"
    kill -CONT "$pid"
}
# change_address HOST OFFSET: from the address that it has joined with.
change_address() {
    local pid own
    read -r pid own < <(dev ls --format json | jq -er ".[] | select(.name == \"$1\") | \"\(.pid) \(.address)\"") || return
    printf '%s\n' "address flush dev eth0 scope global" "address add ${own%.*}.$((${own##*.} + $2))/24 dev eth0" \
        "route replace default via ${own%.*}.1" | nsenter --net --target "$pid" ip -batch -
}
roaming_is_reachable() {
    local other
    other=$(dev ls --format json | jq -er '.[0].address') &&
        busybox timeout 3 busybox wget -qO /dev/null "http://$other:8091/sh" && stack exec roaming/web sh -c true
}
# only_alerts_for REGEX
only_alerts_for() { notifications ".key | test(\"^($1)\") | not" | jq -ec '., length == 0'; }

grow_log() { for _ in $(seq "$1"); do stack node label node4 "entry=$RANDOM" 2>/dev/null || return; done; }
has_voters() { stack cluster info --format json | jq -e "[.controllers[] | select(.voter)] | length == $1" >/dev/null; }

back_up() { rm -f "$WORK/cluster.age" && stack cluster backup "$WORK/cluster.age" --images --recipients-file "$WORK/public-key"; }
lose_controllers() {
    local host
    for host in node{1,2,3}; do dev kill $host || return; done
    for host in node{1,2,3}; do find "$hosts/$host/state" -mindepth 1 -delete && dev restart $host || return; done
}
# The worker finds the restored controller at its previous address. The other two are new hosts.
restore_controllers() {
    local host
    stack cluster restore "$WORK/cluster.age" --identity-file "$WORK/secret-key" || return
    for host in node{2,3}; do stack node rm $host --force && within 60 join $host controller || return; done
    within 120 has_voters 3 && within 120 is node4 ready && within 120 have_reported
}

docker() { timeout "${limit:-40}" docker -H "unix://$hosts/$via/run/docker.sock" "$@"; }
# release_with CLIENT VERSION
release_with() {
    echo key >mixed.key && cat >mixed.yml <<END
services:
  web: {image: "box:1", stop_grace_period: 0s, command: [sleep, "99999"], environment: {VERSION: "$2"}, secrets: [key],
    deploy: {update_config: {monitor: 1s}, rollback_config: {monitor: 1s}}}
secrets: {key: {file: mixed.key}}
END
    case $1 in
    stack) stack deploy -n mixed mixed.yml --stable 0s ;;
    docker-stack) docker stack deploy -c mixed.yml --resolve-image never --detach mixed ;;
    docker-service) docker service update --env-add "VERSION=$2" --no-resolve-image --detach mixed_web ;;
    esac && stack rollout status mixed --wait
}
mixed_answers() { [ "$(stack exec mixed/web sh -c 'echo $VERSION $(cat /run/secrets/key)')" = "$1 key" ]; }
remove_mixed() { stack rm mixed && docker stack rm mixed; }

# release_job VERSION EXIT_CODE
release_job() {
    echo "services: {report: {$box, command: [sh, -c, 'echo version $1; exit $2'], x-stack-schedule: '0 0 29 2 *'}}" >cron.yml
    stack deploy -n cron cron.yml --stable 0s
}
job_answers() { stack job run cron/report && stack job logs cron/report | grep -q "version $1\$"; }

as_other_team() { STACK_TOKEN=$(cat "$WORK/other.token") STACK_CONFIG_DIR=$WORK/none timeout 40 stack "$@"; }
other_team_is_confined() {
    local line output
    for line in ls services ps status 'alert ls --all' 'volume ls' 'network ls' 'owner ls' 'job ls'; do
        output=$(as_other_team $line --format json) && ! grep -E 'shop|"api' <<<"$output" || return
    done
    for line in {inspect,history,diff,logs,rollback,restart,stop,unlock,rm,'rollout abort','rollout promote'}' shop' \
        'scale shop/web=1' 'exec shop/web sh -c :' 'deploy -n shop shop.yml'; do
        ! as_other_team $line >/dev/null 2>&1 || ! echo "it may run: $line" || return
    done
}
