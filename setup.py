"""Settings that pyproject.toml cannot express: the cffi modules, the interposer, the wheel's tag and the licence."""

from setuptools import Distribution, Extension, setup
from setuptools.command.build_ext import build_ext

XEN, NATIVE = "checkpointd/hypervisor/xen/csrc", "checkpointd/native/csrc"
# Not a Python module, but a library for QEMU. The Debian package moves it to /usr/lib/checkpointd.
INTERPOSER = Extension(
    "checkpointd.qemu-interposer",
    sources=[f"{XEN}/device_state.c", *(f"{XEN}/interposer/{name}.c" for name in ("interposer", "disks", "incoming"))],
    depends=[f"{XEN}/device_state.h", f"{XEN}/interposer.h", f"{XEN}/interposer/wrappers.h", f"{NATIVE}/strict.h"],
    include_dirs=[XEN, NATIVE],
    extra_compile_args=["-O2", "-std=gnu11", "-Wall", "-Wextra", "-D_GNU_SOURCE"],
    extra_link_args=["-pthread", "-ldl"],
)
# No form of `license` in pyproject.toml suits every setuptools: Debian 12's accepts only a table, and current ones only
# an SPDX expression (PEP 639).
LICENSE_FIELD = "license_expression" if hasattr(Distribution().metadata, "license_expression") else "license"


class BuildExtensions(build_ext):
    """From Python 3.15 on, a module's default name includes the platform, and earlier versions would not find it."""

    def get_ext_filename(self, fullname: str) -> str:
        return fullname.replace(".", "/") + (".so" if INTERPOSER.name.endswith(fullname) else ".abi3.so")


setup(
    cmdclass={"build_ext": BuildExtensions},
    ext_modules=[INTERPOSER],
    cffi_modules=[
        "checkpointd/native/csrc/build_native.py:ffi",
        "checkpointd/hypervisor/embedded/csrc/build_embedded.py:ffi",
        "checkpointd/hypervisor/xen/csrc/build_xen.py:ffi",
    ],
    options={"bdist_wheel": {"py_limited_api": "cp311"}},
    **{LICENSE_FIELD: "LGPL-2.1-or-later"},
)
