"""A private copy of QEMU without three faults (docs/design/lab.md#faults-of-the-emulator).

Each fault is one instruction, which the copy omits. A build from source would take longer than most runs. The patterns
match Debian 12's build, in which only relative addresses may differ.
"""

from __future__ import annotations

import re
from pathlib import Path

from tests.support.lab.paths import Place, digest

PROGRAM = Path("/usr/bin/qemu-system-x86_64")
# helper_vmrun() delivers an injected interrupt at once, but also marks it as pending, so it may be delivered twice.
INJECTION = re.compile(
    rb"""
    \x41\x0f\xb6\xf4                               # esi = vector
    \x44\x89\xab\x80\x33\0\0                       # env->error_code = event_inj_err
    (?P<omit>  \x89\xb3\x54\xef\xff\xff )          # cs->exception_index = vector
    \xc7\x83\x84\x33\0\0 \0\0\0\0                  # env->exception_is_int = 0
    \x48\xc7\x83\x88\x33\0\0 \xff\xff\xff\xff      # env->exception_next_eip = -1
    \xf6\x05....\x02 \x0f\x85....                  # qemu_log_mask()
    \xba\x01\0\0\0 \x48\x89\xdf \xe8               # do_interrupt_x86_hardirq(env, vector, 1)
    """,
    re.VERBOSE | re.DOTALL,
)
# Each processor calls cpu_clear_ignne() when it restores its FPU state. That rewrites the first processor's hflags2
# without a lock, and may undo the switch of nested paging at a VM entry or exit. Only DOS programs need IGNNE.
CLEAR_IGNNE = re.compile(
    rb"""
    \xe8....                                            # env = &X86_CPU(first_cpu)->env
    (?P<omit>  \x81\xa0\x64\x14\0\0 \x7f\xff\xff\xff )  # env->hflags2 &= ~HF2_IGNNE_MASK
    \x48\x83\xc4\x08 \xc3                               # return
    """,
    re.VERBOSE | re.DOTALL,
)
# At each PAUSE, QEMU leaves its execution loop. In virtual time, that makes a delay loop or a spinning vCPU a hundred
# times slower than other code. Without this test of the prefix, the jump is always taken, and PAUSE is a NOP.
PAUSE = re.compile(
    rb"""
    \x80\x78\x64\0 \x0f\x85....      # if (REX_B(s)) goto do_xchg_reg_eax
    (?P<omit>  \x41\x83\xe5\x01 )  # prefixes & PREFIX_REPZ
    \x0f\x84.... \x80\x78\x68\0      # break if that is zero; else gen_update_cc_op(s)
    """,
    re.VERBOSE | re.DOTALL,
)
NOP = b"\x90"


def patch(program: bytes) -> bytes | None:
    """Return the program without those instructions. None: it does not contain each pattern exactly once."""
    for pattern in (INJECTION, CLEAR_IGNNE, PAUSE):
        found = list(pattern.finditer(program))
        if len(found) != 1:
            return None
        start, end = found[0].span("omit")
        program = program[:start] + NOP * (end - start) + program[end:]
    return program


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
