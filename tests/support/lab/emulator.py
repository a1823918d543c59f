"""A private copy of QEMU that does not deliver an injected interrupt twice (docs/design/lab.md#faults-of-the-emulator).

QEMU's helper_vmrun() delivers such an interrupt at once, but also stores its vector in `cs->exception_index`, which
marks it as pending. The copy omits that one store. A build from source would take longer than most runs.
"""

from __future__ import annotations

import re
from pathlib import Path

from tests.support.lab.paths import Place, digest

PROGRAM = Path("/usr/bin/qemu-system-x86_64")
# The case SVM_EVTINJ_TYPE_INTR in Debian 12's build. Only relative addresses may differ.
INJECTION = re.compile(
    rb"""
    \x41\x0f\xb6\xf4                               # esi = vector
    \x44\x89\xab\x80\x33\0\0                       # env->error_code = event_inj_err
    (?P<store> \x89\xb3\x54\xef\xff\xff )          # cs->exception_index = vector
    \xc7\x83\x84\x33\0\0 \0\0\0\0                  # env->exception_is_int = 0
    \x48\xc7\x83\x88\x33\0\0 \xff\xff\xff\xff      # env->exception_next_eip = -1
    \xf6\x05....\x02 \x0f\x85....                  # qemu_log_mask()
    \xba\x01\0\0\0 \x48\x89\xdf \xe8               # do_interrupt_x86_hardirq(env, vector, 1)
    """,
    re.VERBOSE | re.DOTALL,
)
NOP = bytes.fromhex("660f1f440000")  # as long as the store


def patch(program: bytes) -> bytes | None:
    """Return the program without the store. None: it does not contain the known code exactly once."""
    found = list(INJECTION.finditer(program))
    if len(found) != 1:
        return None
    return program[: found[0].start("store")] + NOP + program[found[0].end("store") :]


def patched(place: Place) -> Path | None:
    """Return the copy, which is cached in the lab's directory. None: the installed QEMU is an unknown build."""
    prefix = place.path / f"qemu-{digest([PROGRAM, Path(__file__)])}"
    path = prefix / "bin" / PROGRAM.name
    with place.locked():
        if not path.exists():
            if not (content := patch(PROGRAM.read_bytes())):
                return None
            path.parent.mkdir(parents=True, exist_ok=True)
            for name in ("lib", "share"):  # QEMU finds its modules and firmware relative to its own path
                (prefix / name).unlink(missing_ok=True)
                (prefix / name).symlink_to(PROGRAM.parents[1] / name)
            unfinished = path.with_suffix(".unfinished")
            unfinished.write_bytes(content)
            unfinished.chmod(0o755)
            unfinished.rename(path)
    return path
