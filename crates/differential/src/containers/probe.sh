# Prints the view from inside a container as KEY=VALUE lines. Mostly builtins: processes are what a case costs.
exec 2>&1
lines() { [ -r "$2" ] && while read -r line; do case $line in '' | '#'*) ;; *) echo "$1=$line" ;; esac; done <"$2"; }
echo "directory=$PWD"
[ $$ = 1 ] && echo pid=1
[ -t 1 ] && echo terminal=yes
/bin/env | while read -r line; do echo "env $line"; done
while read -r key value; do
    case $key in Umask: | Uid: | Gid: | Groups: | Cap* | NoNewPrivs: | Seccomp: | SigIgn: | Cpus_allowed_list:)
        echo "process.${key%:}=$value" ;;
    esac
done </proc/self/status
for limit in c n s u l; do printf 'ulimit %s=' $limit; ulimit -S$limit; printf 'ulimit %s=' $limit; ulimit -H$limit; done
lines oom_score_adj /proc/self/oom_score_adj
for file in hosts hostname resolv.conf; do lines $file /etc/$file; done
(cd /proc/sys && /bin/grep . kernel/hostname kernel/domainname kernel/msgmax net/core/somaxconn net/ipv4/ping_group_range \
    net/ipv4/ip_unprivileged_port_start) | while IFS=: read -r key value; do echo "sysctl $key=$value"; done
for file in memory.max memory.low memory.swap.max pids.max cpu.max memory/memory.limit_in_bytes \
    memory/memory.soft_limit_in_bytes memory/memory.memsw.limit_in_bytes pids/pids.max cpu/cpu.shares cpu/cpu.cfs_quota_us; do
    lines "cgroup $file" /sys/fs/cgroup/$file
done
while read -r _ _ _ _ target flags rest; do
    set -- ${rest#*- }
    [ "$1" = tmpfs ] || set -- "$1"
    echo "mount $target=$1 $flags $3"
done </proc/self/mountinfo
echo interfaces= /sys/class/net/eth*
# A privileged container has the devices of the host, which come and go.
[ -e /dev/kmsg ] || /bin/stat -c 'device %n=%A %u:%g %t:%T' /dev/*
/bin/stat -c 'file %n=%A %u:%g' / . /.dockerenv /etc /etc/* /data /data/* /run /run/* /tmp /tmp/* /srv /mnt /mnt/* /new /new/* 2>/dev/null
