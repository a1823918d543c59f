# shellcheck shell=sh
# Configures and starts this machine's etcd member, from the bundle in which this script is. It needs Debian's
# etcd-server and etcd-client, and does not need checkpointd.
#
#   sh setup-etcd                    the first start; or a new member, after `etcdctl member add`
#   sh setup-etcd --replace          the same, although etcd.service is already in use on this machine
#   sh setup-etcd --restore FILE     replace the member's data by a backup from `etcdctl snapshot save`
#
# No data is deleted. DESTDIR is prepended to all paths.
set -eu

bundle=$(CDPATH='' cd -- "$(dirname -- "$0")" && pwd)
root=${DESTDIR:-}
config=$root/etc/etcd/checkpointd
data=$root/var/lib/etcd/checkpointd
units=$root/etc/systemd/system/etcd.service.d

fail() {
    echo "setup-etcd: $*" >&2
    exit 1
}

# Prints a setting of the bundle.
setting() {
    sed -n "s/^ETCD_$1=//p" "$bundle/etcd.env"
}

# Succeeds if etcd.service serves another purpose. Debian's package starts an empty member on localhost.
is_in_use() {
    grep -qs '^[[:space:]]*[^#[:space:]]' "$root/etc/default/etcd" && return
    [ -e "${units%.d}" ] && return
    for file in "$units"/*.conf; do
        [ -e "$file" ] && return
    done
    [ -e "$root/var/lib/etcd/default" ] || return 1
    keys=$(etcdctl --endpoints=http://127.0.0.1:2379 get '' --from-key --keys-only --limit=1 2>/dev/null) || return 0
    [ -n "$keys" ]
}

has_data() {
    [ -d "$data/member/wal" ]
}

# Writes etcd's environment file, with the arguments as further lines.
configure() {
    {
        cat "$bundle/etcd.env"
        echo "ETCD_DATA_DIR=$data"
        echo ETCD_AUTO_COMPACTION_RETENTION=24h
        for side in '' PEER_; do
            echo "ETCD_${side}CLIENT_CERT_AUTH=true"
            echo "ETCD_${side}TRUSTED_CA_FILE=$config/ca.crt"
            echo "ETCD_${side}CERT_FILE=$config/member.crt"
            echo "ETCD_${side}KEY_FILE=$config/member.key"
        done
        printf '%s\n' "$@"
    } >"$config/etcd.env.new"
    mv "$config/etcd.env.new" "$config/etcd.env"
}

for program in etcd etcdctl; do
    command -v $program >/dev/null || fail "$program is not installed. Run \`apt install etcd-server etcd-client\`."
done
[ -n "$root" ] || [ "$(id -u)" = 0 ] || fail "Run this script as root."
for name in $(env | sed -n 's/^\(ETCDCTL_[A-Z_]*\)=.*/\1/p'); do
    unset "$name" # etcdctl rejects a flag whose variable is set
done

case $#:${1:-} in
0: | 1:--replace)
    if [ -e "$data" ]; then
        fail "$data exists, so this member is already set up. Nothing was changed. Check \`systemctl status etcd\`."
    fi
    if [ $# = 0 ] && ! [ -e "$units/checkpointd.conf" ] && is_in_use; then
        fail "etcd.service has a configuration or data of its own. Nothing was changed. To run this member in its" \
            "place, add --replace. The old data directory is kept."
    fi
    ;;
2:--restore)
    # The cluster ID follows from the token, which must be the same on all members and new for each backup.
    token=$(sha256sum <"$2")
    rm -rf "$data.new"
    etcdctl snapshot restore "$2" --data-dir="$data.new" --name="$(setting NAME)" \
        --initial-cluster="$(setting INITIAL_CLUSTER)" --initial-cluster-token="${token%% *}" \
        --initial-advertise-peer-urls="$(setting INITIAL_ADVERTISE_PEER_URLS)" >/dev/null ||
        fail "Cannot restore $2. Nothing was changed."
    ;;
*) fail "usage: sh setup-etcd [--replace | --restore FILE]" ;;
esac

systemctl stop etcd
if [ "${1:-}" = --restore ]; then
    [ ! -e "$data" ] || mv "$data" "$(mktemp -d "$data.old.XXXXXX")"
    mv "$data.new" "$data"
    chown -R etcd:etcd "$data"
fi

umask 022
mkdir -p "$config" "$units"
install -m 644 "$bundle/ca.crt" "$bundle/member.crt" "$bundle/client.crt" "$config"
install -m 600 "$bundle/member.key" "$bundle/client.key" "$config"
chown etcd "$config/member.key"
cat >"$config/etcdctl.env" <<END
export ETCDCTL_ENDPOINTS=$(setting ADVERTISE_CLIENT_URLS)
export ETCDCTL_CACERT=$config/ca.crt ETCDCTL_CERT=$config/client.crt ETCDCTL_KEY=$config/client.key
END
cat >"$units/checkpointd.conf" <<END
[Unit]
After=network-online.target
StartLimitIntervalSec=0

[Service]
EnvironmentFile=
EnvironmentFile=$config/etcd.env
# With Type=notify, the units that start after etcd would wait for its quorum.
Type=exec
Restart=always
RestartSec=2
END

if [ -e "$bundle/token" ] && ! has_data; then
    configure ETCD_INITIAL_CLUSTER_STATE=new "ETCD_INITIAL_CLUSTER_TOKEN=$(cat "$bundle/token")"
else
    configure ETCD_INITIAL_CLUSTER_STATE=existing
fi
systemctl daemon-reload
systemctl enable --quiet etcd
systemctl start etcd

tenths=600 # of a second; etcd creates its log at once, without a quorum
until has_data; do
    tenths=$((tenths - 1))
    [ $tenths -gt 0 ] || fail "etcd has not started. See \`journalctl -u etcd\`."
    sleep 0.1
done
# Without the token, a member that loses its data cannot start a second cluster with the same ID.
configure ETCD_INITIAL_CLUSTER_STATE=existing
rm -f "$bundle/token"
echo "The etcd member $(setting NAME) is running at $(setting ADVERTISE_CLIENT_URLS)."
