"""Settings that pyproject.toml cannot express: the cffi modules and the abi3 tag of the wheel."""

from setuptools import setup
from setuptools.command.build_ext import build_ext


class BuildExtensions(build_ext):
    """From Python 3.15 on, a module's default name includes the platform, and earlier versions would not find it."""

    def get_ext_filename(self, fullname: str) -> str:
        return fullname.replace(".", "/") + ".abi3.so"


setup(
    cmdclass={"build_ext": BuildExtensions},
    cffi_modules=[
        "checkpointd/native/csrc/build_native.py:ffi",
        "checkpointd/hypervisor/embedded/csrc/build_embedded.py:ffi",
        "checkpointd/hypervisor/xen/csrc/build_xen.py:ffi",
    ],
    options={"bdist_wheel": {"py_limited_api": "cp311"}},
)
