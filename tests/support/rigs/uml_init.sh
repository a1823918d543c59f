#!/bin/sh
# The first process of a user-mode Linux that uml.py has started. Its root is this machine's, read-only. HERE is a directory of
# this machine that it can write to: it has the command, and gets the command's exit code.
export PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin:/usr/local/bin:/usr/bin:/bin"
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t tmpfs -o size=90% run /run
mkdir -p /run/tmp /run/lib/modules /dev/shm
mount -t tmpfs shm /dev/shm

# The kernel loads a module whenever it lacks one, but from /lib/modules, which are those of this machine's kernel.
ln -s "/usr/lib/uml/modules/$(uname -r)" /run/lib/modules/
printf '#!/bin/sh\nexec modprobe --dirname /run "$@"\n' >/run/modprobe
chmod +x /run/modprobe
echo /run/modprobe >/proc/sys/kernel/modprobe
for module in dm-mod dm-snapshot dm-thin-pool loop nbd tun; do
    modprobe --dirname /run "$module"
done

stty -opost </dev/tty1 # lines end as the command ends them
ip link set lo up
export NO_COLOR=1 TMPDIR=/run/tmp HYPOTHESIS_STORAGE_DIRECTORY=/run/hypothesis CHECKPOINTD_RUN_DIR=/run/checkpointd CHECKPOINTD_STATE_DIR=/run/state
setsid sh "$HERE/command" </dev/null >/dev/tty1 2>&1
code=$?
mount -t hostfs -o "$HERE" here /mnt
echo "$code" >/mnt/code
sync
echo o >/proc/sysrq-trigger # off
sleep 10
