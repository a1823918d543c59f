"""Runs the tests of the C code under AddressSanitizer and UndefinedBehaviorSanitizer (`deploy/test --sanitize`).

The instrumented modules are built into a second virtual environment, which takes everything else from .venv. Child
processes run `sys.executable`, so they load these modules too. Reports are written to files, and each one fails the
run: many tests expect a child to die, and would not notice the cause.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from pathlib import Path

from tests.support import ROOT

ENVIRONMENT = ROOT / ".state" / "sanitizers"
INTERPRETER = ENVIRONMENT / "bin" / "python-asan"
# -fno-wrapv: with Python's own flags, a signed overflow would be defined.
CFLAGS = "-fsanitize=address,undefined -fno-sanitize-recover=all -fno-wrapv -fno-omit-frame-pointer -g1"
ASAN_OPTIONS = (
    "detect_leaks=0"  # Python frees little at exit
    ":allocator_may_return_null=1"  # the product handles a failed allocation
    ":malloc_context_size=0"  # recording the callers of each of Python's allocations is slow
    ":quarantine_size_mb=16"  # the default of 256 makes each fork slow
)
WORKERS_MAX = 2  # each takes several seconds to start under ASan

# The default selection, as patterns below tests/unit and tests/integration. It executes code of each C file.
TESTS = (
    "native",
    "devices/block/capture/test_nbd_server.py",
    "hypervisor/test_*.py",
    "hypervisor/embedded",
    "hypervisor/xen/colo/test_rollback.py",
    *(f"hypervisor/xen/test_{name}.py" for name in ("backend", "domain", "emulator", "inspection", "p2m", "pause")),
    *(f"hypervisor/xen/test_{name}.py" for name in ("device_state", "light_epochs")),
    "hypervisor/xen/devices/test_light_epoch_status.py",
    "devices/net/test_colo.py",
    "devices/net/test_netbuf.py",
    "secondary/disk/test_files.py",
    "secondary/replica/test_replica.py",
)
# Expensive tests in those files that run other programs than the modules, or that repeat other tests.
OMITTED = ("compile_without_warnings", "pass_sanitizers", "stress_log", "test_readiness", "every_ten_seconds")

# ASan must be the first library, and Python is not linked with it. `exec -a` makes this script `sys.executable`.
# STARTUP removes the variable again, because ASan also reports errors in programs such as ip and QEMU.
LAUNCHER = """\
#!/bin/bash
LD_PRELOAD={runtime} exec -a "$0" "${{0%/*}}/python" "$@"
"""

# Run by each interpreter of the environment. Beside ASan, GCC's UBSan ignores the option log_path.
STARTUP = """\
import os; os.environ.pop("LD_PRELOAD", None)
import site; site.addsitedir({packages!r})
import checkpointd; checkpointd.__path__.insert(0, {modules!r})
import ctypes, os; ctypes.CDLL("libubsan.so.1").__sanitizer_set_report_path(os.environb[b"UBSAN_LOG_PATH"])
"""

# Invalid calls of the product's C code, by the text of the report that each must cause.
PLANTED = {
    "heap-buffer-overflow": "lib.ck_word_list(255, 0, 64, 0, ffi.from_buffer('uint64_t[]', bytearray(8)), 8)",
    "runtime error": "lib.ck_bitmap_any(ffi.NULL)",
}


def build() -> None:
    """Create ENVIRONMENT, unless it is up to date. Exits if the build fails or omits one of the product's C files."""
    roles = [ROOT / name for name in ("checkpointd", "primary", "secondary")]
    sources = sorted(path for role in roles for kind in ("*.[ch]", "csrc/*.py") for path in role.rglob(kind))
    runtime = subprocess.check_output(["gcc", "-print-file-name=libasan.so"], text=True).strip()
    launcher = LAUNCHER.format(runtime=runtime)
    startup = STARTUP.format(packages=sysconfig.get_path("purelib"), modules=str(ENVIRONMENT / "checkpointd"))
    digest = hashlib.sha256(f"{sys.version} {CFLAGS} {launcher} {startup}".encode())
    for path in (*sources, ROOT / "setup.py", ROOT / "deploy/constraints.txt"):
        digest.update(path.read_bytes())
    stamp = ENVIRONMENT / digest.hexdigest()
    if stamp.exists():
        return

    venv.create(ENVIRONMENT, clear=True, symlinks=True)
    objects = ENVIRONMENT / "objects"
    built = subprocess.run(
        [sys.executable, "setup.py", "build_ext", "--build-lib", ENVIRONMENT, "--build-temp", objects],
        cwd=ROOT,
        env={**os.environ, "CFLAGS": CFLAGS},
        capture_output=True,
        text=True,
    )
    if built.returncode:
        sys.exit(built.stdout + built.stderr)
    for source in sources:
        compiled = objects / source.relative_to(ROOT).with_suffix(".o")
        if source.suffix == ".c" and not (compiled.exists() and b"__asan_init" in compiled.read_bytes()):
            sys.exit(f"{source} was not built with the sanitizers. Add it to a module of setup.py.")
    shutil.rmtree(objects)
    Path(sysconfig.get_path("purelib", "venv", {"base": ENVIRONMENT}), "sanitizers.pth").write_text(startup)
    INTERPRETER.write_text(launcher)
    INTERPRETER.chmod(0o755)
    stamp.touch()


def run(*arguments: str) -> tuple[int, str]:
    """Run the environment's interpreter. Return its exit code, and the reports of it and all its descendants."""
    with tempfile.TemporaryDirectory() as reports:
        variables = {
            "ASAN_OPTIONS": f"{ASAN_OPTIONS}:log_path={reports}/asan",
            "UBSAN_OPTIONS": f"print_stacktrace=1:log_path={reports}/asan",
            "UBSAN_LOG_PATH": f"{reports}/ubsan",
            "PYTHONMALLOC": "malloc",  # ASan cannot detect an overflow within Python's own arenas
            "CFLAGS": CFLAGS,  # for the fakes, some of which contain product code
        }
        code = subprocess.run([INTERPRETER, *arguments], env=os.environ | variables).returncode
        return code, "".join(path.read_text(errors="replace") for path in sorted(Path(reports).iterdir()))


def check_detection() -> None:
    """Exit unless each planted error is reported from a child whose output and exit code are discarded."""
    parent = "import subprocess, sys; subprocess.run([sys.executable, '-c', sys.argv[1]], capture_output=True)"
    for expected, call in PLANTED.items():
        _, reports = run("-c", parent, f"from checkpointd._native import ffi, lib; {call}")
        if expected not in reports:
            sys.exit(f"{reports}The sanitizers do not work: `{call}` caused no {expected}.")


def default_tests() -> list[str]:
    matches = {pattern: sorted(ROOT.glob(f"tests/*/{pattern}")) for pattern in TESTS}
    if missing := [pattern for pattern, paths in matches.items() if not paths]:
        sys.exit(f"No tests match {missing}. Update TESTS in {__file__}.")
    return [str(path.relative_to(ROOT)) for paths in matches.values() for path in paths]


def main(*arguments: str) -> int | str:
    """Run pytest with `arguments`, and return the argument for sys.exit()."""
    selection = f"testpaths={' '.join(default_tests())}"  # applies if the arguments contain no path
    build()
    check_detection()
    options = ("--all", f"--maxprocesses={WORKERS_MAX}", "-o", selection, "-k", f"not ({' or '.join(OMITTED)})")
    code, reports = run("-m", "pytest", *options, *arguments)
    return f"{reports}The sanitizers reported the errors above." if reports else code


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
