"""Fuzzes the parsers of untrusted input with coverage guidance. The C code runs under ASan and UBSan."""

from __future__ import annotations

import argparse
import gc
import importlib
import os
import re
import runpy
import shutil
import subprocess
import sys
import sysconfig
from typing import TYPE_CHECKING, Any

import checkpointd
from tests.support import ROOT
from tests.support.harness.sanitizers import ASAN_OPTIONS, CFLAGS

if TYPE_CHECKING:
    from tests.fuzz.targets import Target

DIRECTORY = ROOT / ".state/fuzz"
ATHERIS = "atheris==3.0.0"  # libFuzzer for Python, with the sanitizers' runtime
COMPILER = f"clang {CFLAGS} -fsanitize=fuzzer-no-link"  # libFuzzer does not support GCC's instrumentation
HANG = 60  # s for one input, after which libFuzzer aborts it


def prepare() -> dict[str, str]:
    """Install Atheris, and build an instrumented checkpointd._native. Return the environment that they need."""
    if not shutil.which("clang"):
        sys.exit("Fuzzing needs clang. Run: apt install clang libclang-rt-dev")
    packages = DIRECTORY / f"{ATHERIS}-{sys.implementation.cache_tag}"
    if not packages.exists():
        subprocess.run([sys.executable, "-m", "pip", "install", "--quiet", "--target", packages, ATHERIS], check=True)
    sources, module, binding = ROOT / "checkpointd/native/csrc", DIRECTORY / "_native.so", DIRECTORY / "_native.c"
    if not module.exists() or any(each.stat().st_mtime > module.stat().st_mtime for each in sources.glob("*.*")):
        runpy.run_path(str(sources / "build_native.py"))["ffi"].emit_c_code(str(binding))
        flags = ("-shared", "-fPIC", f"-I{sources}", f"-I{sysconfig.get_path('include')}")
        subprocess.run([*COMPILER.split(), *flags, "-o", module, binding, *sources.glob("*.c")], check=True)
    return {
        "FUZZ_CC": COMPILER,
        "FUZZ_DIR": str(DIRECTORY),
        "LD_PRELOAD": str(packages / "asan_with_fuzzer.so"),
        "ASAN_OPTIONS": ASAN_OPTIONS,
        "PYTHONPATH": f"{ROOT}:{packages}",
        "PYTHONMALLOC": "malloc",  # ASan cannot detect an overflow within Python's own arenas
    }


def fuzz(atheris: Any, name: str, target: Target, *options: str) -> bool:
    """Fuzz one target in a child, because libFuzzer exits. Print the result, and return whether it has passed."""
    corpus, log = DIRECTORY / name, DIRECTORY / f"{name}.log"
    corpus.mkdir(exist_ok=True)
    for number, seed in enumerate(target.seeds):
        (corpus / f"seed-{number}").write_bytes(seed)
    if (child := os.fork()) == 0:
        with log.open("wb") as file:
            os.dup2(file.fileno(), 1)
            os.dup2(file.fileno(), 2)
        # A failed input is stored in the corpus, so each later run fails until the bug is fixed.
        atheris.Setup([name, str(corpus), f"-artifact_prefix={corpus}/", *options], target.check)
        atheris.Fuzz()
    _, status = os.waitpid(child, 0)
    done = None if status else re.search(r"#(\d+)\s+DONE\s+cov: (\d+)", log.read_text(errors="replace"))
    result = f"{done[1]:>10} executions {done[2]:>6} edges" if done else f"FAILED: see {log}"
    sys.stdout.write(f"{name:18}{result}\n")
    sys.stdout.flush()
    return bool(done)


def main() -> int:
    parser = argparse.ArgumentParser("deploy/test --fuzz", description=__doc__)
    parser.add_argument("--seconds", type=int, default=120, help="for each target")
    parser.add_argument("names", nargs="*", metavar="TARGET", help="by default, all")
    args = parser.parse_args()
    if "FUZZ_CC" not in os.environ:  # ASan must be the first library of the process
        return subprocess.run([sys.executable, *sys.orig_argv[1:]], env=os.environ | prepare()).returncode
    del os.environ["LD_PRELOAD"]  # not for the compiler
    checkpointd.__path__.insert(0, str(DIRECTORY))
    atheris = importlib.import_module("atheris")
    with atheris.instrument_imports(include=["checkpointd", "http", "urllib"]):
        from tests.fuzz.targets import INPUT_MAX, TARGETS, entry_points
    if set(args.names) - set(TARGETS):
        parser.error(f"the targets are {', '.join(TARGETS)}")
    entry_points()
    gc.freeze()
    options = (f"-max_total_time={args.seconds}", f"-max_len={INPUT_MAX}", f"-timeout={HANG}")
    return sum(not fuzz(atheris, name, TARGETS[name], *options) for name in args.names or TARGETS)


if __name__ == "__main__":
    sys.exit(main())
