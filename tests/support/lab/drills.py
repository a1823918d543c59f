"""What the lab's tests of drills share."""

from __future__ import annotations

# A shell command for dom0 that prints what a drill could leave behind. The domids also include dying domains.
INVENTORY = (
    "xl list | awk '{print $1, $2}'; xenstore-list /vm /libxl; ls /sys/class/net /var/lib/xen;"
    " cat /sys/block/dm-*/dm/name /sys/block/nbd*/backend 2>/dev/null; ls /run/checkpointd/xen/drills 2>/dev/null;"
    " pgrep -f 'drill[.]removal|[-]-drill|[m]igrate-receive|toolstack[.]recreate'; true"
)
# The failpoints of the Xen backend's copy, in order.
COPY_POINTS = ("xl.drill-disks-attached", "xl.drill-finished", "xl.drill-destroyed")
