# Types of the compiled module, whose interface is the cdef of hypervisor/xen/csrc/build_xen.py.

from typing import Any

# C structs, arrays, pointers and functions. Their types are in the headers, which mypy cannot read.
ffi: Any
lib: Any
