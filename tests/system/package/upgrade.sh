# Protect a guest, upgrade the package, and kill the guest's host. The secondary of the old version must fail over.

mkdir -p /run/systemd/system # makes the package's scripts call this fake systemctl:
printf '#!/bin/sh\necho "$*" >>/systemctl\n' >/usr/local/bin/systemctl
chmod +x /usr/local/bin/systemctl

ask() {
    python3 - "$1" <<'END'
import socket, sys, time

late = time.monotonic() + 60
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
    client.settimeout(1)
    client.connect(("127.0.0.1", 47004))
    while True:
        try:
            client.send(sys.argv[1].encode())
            print(client.recv(2048).decode())
            break
        except OSError as error:  # timeout, or the port is closed
            if time.monotonic() > late:
                sys.exit(f"no reply within a minute: {error}")
            time.sleep(0.1)
END
}

checkpointd guest --domid 4 &
guest=$!
checkpointd secondary &
checkpointd primary --domid 4 --interval 100ms &
primary=$!
checkpointd status --wait protected --timeout 1m
ask "me 1 set answer 42"

dpkg --install /root/later.deb
checkpointd status --wait protected --timeout 1m
kill -KILL "$primary" "$guest"
ask "me 2 get answer"
checkpointd status || test $? = 1 # the guest is unprotected now
