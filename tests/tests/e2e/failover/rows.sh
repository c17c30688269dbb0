# rows.sh write|list. The format of the log in /acks is that of ledger.rs.
[ "$1" = write ] || exec cat "$DATA/rows"
read -r started _ </proc/uptime
writer=$HOST@$started
number=0
# A power cut may have left a part of a line.
echo >>"$DATA/rows"
while true; do
    number=$((number + 1))
    read -r begun _ </proc/uptime
    echo "$writer $number" >>"$DATA/rows" && sync "$DATA/rows" || exit 1
    read -r ended _ </proc/uptime
    echo "$writer $number $begun $ended" >>"/acks/$writer"
    usleep 50000
done
