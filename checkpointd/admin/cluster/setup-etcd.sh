# shellcheck shell=sh
# Configures and starts this machine's etcd member, from the bundle in which this script is. It needs Debian's
# etcd-server and etcd-client, and does not need checkpointd.
#
#   sh setup-etcd                      the first start; or a further member, after `etcdctl member add`
#   sh setup-etcd --in-place-of NAME   remove the lost member NAME from etcd, and add this one
#   sh setup-etcd --restore FILE       replace the member's data by a backup from `etcdctl snapshot save`
#   sh setup-etcd --renew              install the certificates and the revocation list, and restart the member
#
# Add --replace if etcd.service is already in use on this machine.
# `checkpointd cluster join BUNDLE` runs this script. Its exit code is 3 if the member is already set up.
# No data is deleted. DESTDIR is prepended to all paths.
set -eu

bundle=$(CDPATH='' cd -- "$(dirname -- "$0")" && pwd)
root=${DESTDIR:-}
config=$root/etc/etcd/checkpointd
data=$root/var/lib/etcd/checkpointd
units=$root/etc/systemd/system/etcd.service.d
allow='systemctl set-property etcd IPAddressAllow'

fail() {
    echo "setup-etcd: $*" >&2
    exit 1
}

# Prints a setting of the bundle.
setting() {
    sed -n "s/^ETCD_$1=//p" "$bundle/etcd.env"
}

# Prints the IP address of the URL in each line.
addresses() {
    sed 's|.*//||; s/:[0-9]*$//' | tr -d '[]'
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

# Runs etcdctl with the bundle's certificate. The first argument is the endpoints.
client() {
    endpoints=$1
    shift
    etcdctl --endpoints="$endpoints" --cacert="$bundle/ca.crt" --cert="$bundle/client.crt" --key="$bundle/client.key" "$@"
}

# Sets $others to the client URLs of the bundle's other members, and $members to etcd's list of members. Its lines are:
# ID,started or unstarted,name,peer URL,client URL,...
list_members() {
    others=$(other_peers | sed 's/:2380$/:2379/' | paste -sd, -)
    members=$(client "$others" member list 2>/dev/null) ||
        fail "No other member replies at $others. Nothing was changed. Run \`$allow=$address\` on each." \
            "Check that they run, and that this bundle is from their CA. If most members are lost," \
            "restore etcd: see checkpointd's guide to etcd."
    members=$(echo "$members" | tr -d ' ')
}

other_peers() {
    setting INITIAL_CLUSTER | tr , '\n' | cut -d= -f2 | grep -vxF "$peer" | sort
}

# Succeeds if $members has this member, and it has never run.
is_added() {
    echo "$members" | grep -qF ",unstarted,,$peer,"
}

# Runs `etcdctl member`. etcd refuses a change until its members have been connected for 5 s.
change_members() {
    tries=20
    until output=$(client "$others" member "$@" 2>&1); do
        tries=$((tries - 1))
        case $tries:$output in
        [1-9]*'unhealthy cluster'*) sleep 1 ;;
        *) fail "\`etcdctl member $1\` failed: $(echo "$output" | tail -n 1). Repeat this command." ;;
        esac
    done
}

# Removes the member $lost and adds this one. Continues after an interrupted run.
take_place() {
    list_members
    old=$(echo "$members" | awk -F, -v name="$lost" '$3 == name')
    staying=$(echo "$members" | awk -F, -v name="$lost" -v own="$peer" '$3 != name && ($3 != "" || $4 != own) { print $4 }')
    if [ -n "$old" ] && client "$(echo "$old" | cut -d, -f5)" endpoint health >/dev/null 2>&1; then
        fail "The member $lost is healthy. Nothing was changed. To replace it anyway, run \`systemctl disable --now" \
            "etcd\` there first."
    fi
    if [ "$(echo "$staying" | sort)" != "$(other_peers)" ]; then
        current=$(echo "$members" | awk -F, '{ print $3 "=" $4 }' | sort | paste -sd, -)
        [ -n "$old" ] || fail "etcd has no member $lost. Nothing was changed. Its members are $current."
        fail "This bundle is for the members $(setting INITIAL_CLUSTER), but etcd has $current. Nothing was changed." \
            "Delete the bundle, and create it again with all members except $lost."
    fi
    client "$others" endpoint health >/dev/null 2>&1 ||
        fail "Not all of the members $others are healthy. Nothing was changed. Start them, run" \
            "\`$allow=$address\` on each, and repeat this command."
    if [ -n "$old" ]; then
        change_members remove "${old%%,*}"
        echo "The etcd member $lost was removed."
    fi
    is_added || change_members add "$(setting NAME)" --peer-urls="$peer"
}

# Fails if the bundle's revocation list is invalid, or would make a revoked certificate of the same CA valid again.
check_revocations() {
    if ! [ -e "$config/revoked.crl" ] || cmp -s "$config/revoked.crl" "$bundle/revoked.crl"; then
        return 0
    fi
    command -v openssl >/dev/null || fail "openssl is not installed. Run \`apt install openssl\`."
    offered=$(openssl crl -inform DER -noout -text -in "$bundle/revoked.crl") ||
        fail "$bundle/revoked.crl is invalid. Nothing was changed. Copy it from the CA's directory."
    installed=$(openssl crl -inform DER -noout -text -in "$config/revoked.crl") || return 0
    [ "$(echo "$installed" | grep Issuer:)" = "$(echo "$offered" | grep Issuer:)" ] || return 0
    for serial in $(echo "$installed" | sed -n 's/^ *Serial Number: //p'); do
        echo "$offered" | grep -qw "$serial" ||
            fail "This bundle would make a revoked certificate valid again. Nothing was changed. Copy" \
                "$config/revoked.crl to the bundle and to the CA's directory, and repeat any later --revoke."
    done
}

install_certificates() {
    install -m 644 "$bundle/ca.crt" "$bundle/member.crt" "$bundle/client.crt" "$bundle/revoked.crl" "$config"
    install -m 600 "$bundle/member.key" "$bundle/client.key" "$config"
    chown etcd "$config/member.key"
}

# Writes etcd's environment file, with the arguments as further lines.
configure() {
    {
        cat "$bundle/etcd.env"
        echo "ETCD_DATA_DIR=$data"
        echo ETCD_AUTO_COMPACTION_RETENTION=24h
        echo "ETCD_CLIENT_CRL_FILE=$config/revoked.crl"
        echo "ETCD_PEER_CRL_FILE=$config/revoked.crl"
        echo ETCD_PEER_CERT_ALLOWED_HOSTNAME=127.0.0.1 # each member's certificate has this address, and no client's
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

# Without the token, a member that loses its data cannot start a second cluster with the same ID.
end_bootstrap() {
    configure ETCD_INITIAL_CLUSTER_STATE=existing
    rm -f "$bundle/token"
}

for program in etcd etcdctl; do
    command -v $program >/dev/null || fail "$program is not installed. Run \`apt install etcd-server etcd-client\`."
done
[ -n "$root" ] || [ "$(id -u)" = 0 ] || fail "Run this script as root."
for name in $(env | sed -n 's/^\(ETCDCTL_[A-Z_]*\)=.*/\1/p'); do
    unset "$name" # etcdctl rejects a flag whose variable is set
done

peer=$(setting INITIAL_ADVERTISE_PEER_URLS)
address=$(echo "$peer" | addresses)
if command -v ip >/dev/null && ! ip route get "$address" 2>/dev/null | grep -q '^local '; then
    fail "This bundle is for $(setting NAME) at $address, and this machine does not have that address. Nothing was" \
        "changed. Use this machine's bundle."
fi
check_revocations
if [ "$*" = --renew ]; then
    has_data || fail "This machine has no member yet. Nothing was changed. Omit --renew."
    systemctl stop etcd # it reads the CA's certificate only at its start, and the list only for new connections
    install_certificates
    systemctl start etcd
    tries=10 # of up to 5 s each; the next member must not be stopped before this one is back
    until client "$(setting ADVERTISE_CLIENT_URLS)" endpoint health >/dev/null 2>&1; do
        tries=$((tries - 1))
        [ $tries -gt 0 ] || fail "The certificates are installed, but the member has no quorum. If those of the other" \
            "members have expired, continue there. Otherwise see \`journalctl -u etcd\`."
        sleep 1
    done
    echo "The etcd member $(setting NAME) is healthy with its new certificates."
    exit
fi
replace='' lost='' backup=''
while [ $# -gt 0 ]; do
    case $1:${2:+value}:$lost$backup in
    --replace:*) replace=yes ;;
    --in-place-of:value:) lost=$2 && shift ;;
    --restore:value:) backup=$2 && shift ;;
    *) fail "usage: sh setup-etcd [--replace] [--in-place-of NAME | --restore FILE] | --renew" ;;
    esac
    shift
done

if [ -n "$backup" ]; then
    # The cluster ID follows from the token, which must be the same on all members and new for each backup.
    token=$(sha256sum <"$backup")
    case $(etcd --version) in
    *'etcd Version: 3.'[45].*) program=etcdctl ;;
    *) program=etcdutl ;; # later releases of etcdctl cannot restore
    esac
    command -v $program >/dev/null ||
        fail "$program is not installed. Nothing was changed. Install it from the same release as etcd."
    rm -rf "$data.new"
    output=$($program snapshot restore "$backup" --data-dir="$data.new" --name="$(setting NAME)" \
        --initial-cluster="$(setting INITIAL_CLUSTER)" --initial-cluster-token="${token%% *}" \
        --initial-advertise-peer-urls="$peer" 2>&1) ||
        fail "Cannot restore $backup: $(echo "$output" | tail -n 1). Nothing was changed."
elif has_data; then
    cmp -s "$bundle/member.crt" "$config/member.crt" ||
        fail "$data has the data of a member with another certificate. Nothing was changed. If this bundle was" \
            "renewed, run \`sh $0 --renew\` first."
    ! grep -q STATE=new "$config/etcd.env" || end_bootstrap # after an interrupted run
    echo "The etcd member $(setting NAME) is already set up."
    exit 3
elif [ -z "$replace" ] && ! [ -e "$units/checkpointd.conf" ] && is_in_use; then
    fail "etcd.service has a configuration or data of its own. Nothing was changed. To run this member in its" \
        "place, run \`sh $0 --replace\`. The old data directory is kept."
elif [ -n "$lost" ]; then
    take_place
    rm -f "$bundle/token" # an unused copy of a first member's bundle still has it
elif ! [ -e "$bundle/token" ]; then
    list_members
    is_added || fail "etcd already exists, and expects no new member at $peer. Nothing was changed. Add" \
        "--in-place-of NAME, with the name of the lost member."
fi

umask 022
mkdir -p "$config" "$units"
touch "$units/checkpointd.conf" # for a repetition, because is_in_use cannot query a stopped member
systemctl stop etcd
if [ -n "$backup" ]; then
    [ ! -e "$data" ] || mv "$data" "$(mktemp -d "$data.old.XXXXXX")"
    mv "$data.new" "$data"
    chown -R etcd:etcd "$data"
fi

# etcd logs a warning for each request to its JSON gateway, which would be several a second.
case $(etcd --version) in
*'etcd Version: 3.4.'*) log_filter=Environment=ETCD_LOG_PACKAGE_LEVELS=auth=ERROR ;;
*) log_filter='LogFilterPatterns=~ignoring common name in gRPC-gateway' ;; # needs systemd 253, as in Debian 13
esac

install_certificates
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
MemorySwapMax=0
# The priority of checkpointd's daemons. Otherwise a full sync in a busy dom0 delays the heartbeats of etcd's leader.
Nice=-10
OOMScoreAdjust=-900
$log_filter
# etcd keeps any number of unauthenticated connections, and logs each. To allow a further machine, run:
#   $allow=ADDRESS
IPAddressDeny=any
IPAddressAllow=localhost $(setting INITIAL_CLUSTER | tr , '\n' | addresses | paste -sd' ' -)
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
end_bootstrap
echo "The etcd member $(setting NAME) is running at $(setting ADVERTISE_CLIENT_URLS)."
echo "It accepts only the members' addresses. For each other host, run \`$allow=ADDRESS\`."
