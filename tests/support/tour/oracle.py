"""The checks that end every step."""

from __future__ import annotations

import re
import subprocess
import tempfile
from pathlib import Path

from tests.support.lab.paths import LabError
from tests.support.lab.requirements import PATH, run
from tests.support.tour import client, debian
from tests.support.tour.site import Host, Site, in_parallel

# A full sync repairs a wrong replica, and systemd restarts a daemon, so only the journal shows these faults.
FAULTS = re.compile(
    r".*(?:Traceback|[Ii]nternal error|audited pages differ|[Ll]ight epochs have ended|Cannot apply epoch|segfault"
    r"|kernel: BUG).*"
)
CHECK_INDEXES = "SELECT bt_index_check(indexrelid, true) FROM pg_index WHERE indrelid = 'commits'::regclass"
CORRECTED = 1  # exit code of e2fsck


def check_journals(site: Site) -> None:
    in_parallel(Host.flush_journal, *site.running)
    for host in site.hosts:
        if fault := FAULTS.search(host.journal.read_text(errors="replace")):
            raise LabError(f"{host.name} has logged: {fault[0]}")


def check_volume(site: Site, owner: Host) -> None:
    """Recover a copy of the guest's volume on this machine, as a boot after a power failure would. It must have a sound
    file system, and every confirmed commit. The client must be closed, and the owner paused.
    """
    root = site.build.guest / "root"
    with tempfile.TemporaryDirectory(dir=root / "tmp") as name:
        directory, start = Path(name), debian.FIRST_EXTENT + debian.PARTITION  # it is each host's first volume
        source = f"driver=raw,offset={start},size={debian.SIZE - debian.PARTITION},file.driver=qcow2"
        source += f",file.file.filename={owner.machine.disk('storage')}"
        run("qemu-img", "convert", "--force-share", "--image-opts", source, copy := directory / "partition")
        replay = subprocess.run(["e2fsck", "-p", "-E", "journal_only", copy], env={"PATH": PATH}, check=False)
        if replay.returncode > CORRECTED:
            raise LabError(f"the file system's journal on {owner.name} is damaged")
        run("e2fsck", "-f", "-n", copy)
        run("debugfs", "-R", f"rdump {debian.DATA} {directory}", copy)
        directory.chmod(0o755)
        (directory / "main/postmaster.pid").unlink(missing_ok=True)
        output = debian.query_offline(root, f"/tmp/{directory.name}/main", f"{CHECK_INDEXES}; {client.COUNT}")
        client.verify([int(value) for value in re.findall(r' = "(\d+)"', output)], site.client.confirmed)
