# The vocabulary of traffic. `one` and `two` have a route, a VIP and a published port, and `private` has none. Each responds with its
# name. Their network is small, so that addresses are reused soon. `client` asks for all of them on every host, and logs
# `HOST WAY SERVICE EXCUSED_BEFORE EXCUSED_AFTER RESPONSE`.
prepare_traffic() {
    mkdir -p "$WORK/traffic" && : >"$WORK/traffic/roots" && excuse all && dev ls --format json | jq -r '.[] | .name + " " + .address' >"$WORK/traffic/hosts" || return
    cat >"$WORK/traffic/client" <<'END'
while read -r name address && [ "$name" != "$HOST" ]; do :; done </traffic/hosts
ask() {
    read -r before </traffic/excused
    response=$(busybox timeout 10 busybox wget -qO- --header "Host: $2.test" "http://$3/" 2>&1)
    read -r after </traffic/excused
    echo "$HOST $1 $2 $before $after" $response >>/traffic/log
}
ask_both() { while sleep 0.5; do ask "$1" one "$2" && ask "$1" two "$3"; done; }
ask_both route "$address" "$address" &
ask_both port "$address:8001" "$address:8002" &
ask_both vip one two
END
    release_sites 2 && sleep 3 && excuse none
}
# excuse all|none|HOST
excuse() { echo "$1" >"$WORK/traffic/next" && mv "$WORK/traffic/next" "$WORK/traffic/excused"; }

# release_sites REPLICAS [PORT OPTION]
release_sites() {
    local public="environment: {VERSION: '$RANDOM'}, deploy: {replicas: $1, update_config: {order: start-first, monitor: 1s}},
    healthcheck: {test: [CMD, busybox, wget, -qO-, 'http://127.0.0.1/'], start_period: 1m, start_interval: 300ms}"
    server_of() { echo "$box, command: [sh, -c, 'echo $1 >/index.html; exec busybox httpd -f -h /']"; }
    cat >shop.yml <<END
services:
  one: {$(server_of one), $public, ports: ["8001:80"], x-stack-ingress: [{host: one.test, port: ${2:-80}, tls: none, hold: 5s}]}
  two: {$(server_of two), $public, ports: ["8002:80"], x-stack-ingress: [{host: two.test, port: 80, tls: none, hold: 5s}]}
  private: {$(server_of private), deploy: {replicas: 4, update_config: {parallelism: 0, monitor: 1ms, order: stop-first}}}
  client: {$box, environment: {HOST: "{{.Node.Hostname}}"}, volumes: ["$WORK/traffic:/traffic"], deploy: {mode: global},
    command: [sh, /traffic/client]}
networks: {default: {ipam: {config: [{subnet: 10.99.0.0/27}]}}}
END
    stack deploy -n shop shop.yml --stable 0s "${@:3}"
}
# release_roles PUBLIC PRIVATE: the private service is ready first.
release_roles() {
    role() {
        echo "{$box, command: [sh, -c, 'sleep $2; echo $1 >/index.html; exec busybox httpd -f -h /'],
    deploy: {replicas: 2, update_config: {order: start-first, monitor: 1s}}, x-stack-ingress: [{host: $1.roles.test, port: 80, tls: none}]}"
    }
    printf 'services:\n  %s: %s\n  %s: %s\n' "$1" "$(role one 4)" "$2" "$(role private 0)" >roles.yml
    stack deploy -n roles roles.yml --stable 0s
}
# release_login NAME: only the site has the page that the checks ask for.
release_login() {
    cat >gate.yml <<END
services:
  site: {$box, command: [sh, -c, 'echo private >/index.html; exec busybox httpd -f -h /'],
    x-stack-ingress: [{host: gate.test, port: 80, tls: none, forward_auth: {service: $1, path: /index.html}},
      {host: open.gate.test, port: 80, tls: none}]}
  $1: {$box, command: [sh, -c, 'sleep 3; exec busybox httpd -f -h /bin'], x-stack-ingress: [{host: gate.test, path: /$1, port: 80, tls: none}]}
END
    stack deploy -n gate gate.yml --stable 0s
}
# release_vault [protected]: the login admits nobody.
release_vault() {
    cat >vault.yml <<END
services:
  site: {$box, command: [sh, -c, 'echo private >/index.html; exec busybox httpd -f -h /'],
    x-stack-ingress: [{host: vault.test, port: 80, tls: none${1:+, forward_auth: {service: login, path: /none\}}}]}
  login: {$box, command: [busybox, httpd, -f, -h, /bin], x-stack-ingress: [{host: vault.test, path: /login, port: 80, tls: none}]}
END
    stack deploy -n vault vault.yml --stable 0s
}
# release_secure internal|own|acme: the clients of `watching` trust every issuer so far.
release_secure() {
    local tls=$1
    if [ "$1" = own ] || [ ! -e secure.pem ]; then
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj "/CN=$RANDOM" \
            -addext subjectAltName=DNS:secure.test -keyout secure.pem -out secure.crt 2>/dev/null &&
            tee -a "$WORK/traffic/roots" <secure.crt >>secure.pem || return
    fi
    [ "$1" != own ] || tls='{certificate: pem}'
    cat >secure.yml <<END
services:
  web: {$box, command: [sh, -c, 'echo one >/index.html; exec busybox httpd -f -h /'], environment: {VERSION: '$RANDOM'},
    deploy: {update_config: {order: start-first, monitor: 1s}, rollback_config: {order: start-first, monitor: 1s}},
    x-stack-ingress: [{host: secure.test, port: 80, tls: $tls}]}
secrets: {pem: {file: secure.pem}}
END
    stack deploy -n secure secure.yml --stable 0s && stack ingress ca >>"$WORK/traffic/roots"
}
# with_ca COMMAND...: a new Pebble at the hosts' gateway, which has lost the account of the previous one.
with_ca() {
    local gateway ca status=0
    gateway=$(sed -n 's/^node1 \(.*\.\).*/\11/p' "$WORK/traffic/hosts")
    [ -e ca.crt ] || openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=ca -addext "subjectAltName=IP:$gateway" \
        -addext basicConstraints=CA:FALSE -keyout ca.key -out ca.crt 2>/dev/null || return
    jq -n --arg at "$gateway" \
        '{pebble: {listenAddress: "\($at):14000", managementListenAddress: "\($at):15000", certificate: "ca.crt", privateKey: "ca.key"}}' >ca.json
    PEBBLE_VA_ALWAYS_VALID=1 PEBBLE_VA_NOSLEEP=1 pebble -config ca.json >ca.log 2>&1 &
    ca=$!
    within 30 curl -sf --noproxy '*' --cacert ca.crt "https://$gateway:15000/roots/0" >>"$WORK/traffic/roots" &&
        stack ingress acme --directory "https://$gateway:14000/dir" --root ca.crt --email ops@secure.test --accept-terms && "$@" || status=$?
    kill $ca && return $status
}
# guarding NAME COMMAND...: logs the responses of a public name meanwhile. Only wrong ones count.
guarding() {
    local host address
    "${@:2}" &
    while kill -0 $! 2>/dev/null && sleep 0.2; do
        while read -r host address; do
            echo "$host route one all all $(curl -sf --noproxy '*' -m 0.5 -H "Host: $1" "http://$address/")"
        done <"$WORK/traffic/hosts" >>"$WORK/traffic/log"
    done
    wait $!
}
# release_slow STACK PORT KEYS [OPTION]: a service that responds like `one`, and listens only after three seconds.
release_slow() {
    echo "services: {web: {$box, command: [sh, -c, 'sleep 3; echo one >/index.html; exec busybox httpd -f -p $2 -h /'], $3,
    healthcheck: {test: [CMD, busybox, wget, -qO-, 'http://127.0.0.1:$2/'], start_period: 1m, start_interval: 1s}}}" >"$1.yml"
    stack deploy -n "$1" "$1.yml" --stable 0s "${@:4}"
}
# release_port MODE DEPLOY
release_port() { release_slow port 80 "ports: [{target: 80, published: 8003, mode: $1}], deploy: {$2}"; }
# release_listener PORT [OPTION]
release_listener() { release_slow listener "$1" "ports: ['8004:80'], deploy: {update_config: {order: start-first, monitor: 1s}}" "${@:2}"; }
move_site() {
    local port=$((1000 + RANDOM))
    echo "s$port.moved.test" >>"$WORK/traffic/moved"
    release_slow old 80 "x-stack-ingress: [{host: '*.moved.test', port: 80, tls: none}]" &&
        watching "s$port.moved.test" 80 release_slow new "$port" "x-stack-ingress: [{host: s$port.moved.test, port: $port, tls: none, hold: 2s}]"
}
# watching NAME PORT COMMAND...: meanwhile, each host without an excuse must respond like `one`.
watching() {
    local host address scheme=http
    [ "$2" != 443 ] || scheme=https
    "${@:3}" &
    while kill -0 $! 2>/dev/null && sleep 0.2; do
        grep -v "^$(cat "$WORK/traffic/excused") " "$WORK/traffic/hosts" | while read -r host address; do
            echo "$host $1:$2 one none none $(curl -sSf --noproxy '*' -m 10 --cacert "$WORK/traffic/roots" \
                --resolve "$1:$2:$address" "$scheme://$1:$2/" 2>&1)"
        done >>"$WORK/traffic/log"
    done
    wait $!
}
has_healed() { has_left "$1" && stack services --format json | jq -e 'all(.converged)' >/dev/null; }

# Each host without an excuse answers in each way, for both services.
traffic_flows() {
    local start excused
    start=$(wc -l <"$WORK/traffic/log") excused=$(cat "$WORK/traffic/excused") && sleep 3
    [ "$(awk -v start="$start" -v excused="$excused" 'NR > start && $1 != excused && $3 == $6 && !seen[$1 $2 $3]++' "$WORK/traffic/log" |
        wc -l)" = $((6 * $(grep -cv "^$excused " "$WORK/traffic/hosts"))) ]
}
no_wrong_responses() { ! awk '$6 ~ /^(one|two|private)$/ && $6 != $3' "$WORK/traffic/log" | grep .; }
no_unexplained_failures() { ! awk '$6 != $3 && $4 != "all" && $5 != "all" && $4 != $1 && $5 != $1' "$WORK/traffic/log" | grep .; }

# status_of HOST NAME PATH
status_of() {
    curl -s --noproxy '*' -m 4 -o /dev/null -w '%{http_code}' -H "Host: $2" "http://$(sed -n "s/^$1 //p" "$WORK/traffic/hosts")$3"
}
has_health() { [ "$(status_of "$1" any /.well-known/stack-health)" = "$2" ]; }
# loses_other_site HOST: its table, which may be stale, has a site of another stack that it cannot reach.
loses_other_site() {
    local name
    for name in {one,private}.roles.test {open.,}gate.test any.moved.test $(cat "$WORK/traffic/moved" 2>/dev/null); do
        [[ $(status_of "$1" "$name" /) != @(000|50[234]) ]] || return 0
    done
    [ -e secure.yml ] && ! curl -sfk --noproxy '*' -m 4 --resolve "secure.test:443:$(sed -n "s/^$1 //p" "$WORK/traffic/hosts")" \
        https://secure.test/ >/dev/null
}
# A healthy host serves both sites, and an unhealthy one fails for some site.
health_is_true() {
    local host statuses
    for host in $(cut -d ' ' -f 1 "$WORK/traffic/hosts"); do
        statuses=$(status_of "$host" one.test /)$(status_of "$host" two.test /)
        if has_health "$host" 200; then
            [ "$statuses" = 200200 ]
        else
            [ "$statuses" != 200200 ] || loses_other_site "$host"
        fi || ! echo "$host: $statuses" || return
    done
}
