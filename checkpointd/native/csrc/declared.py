"""Extracts declarations from the C headers for cffi, so that they are written only once.

Not part of any package: build scripts run this file by its path.
"""

# ruff: noqa: INP001 - deliberately in no package: it must run before anything is installed

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

HERE = Path(__file__).parent


def everything(headers: Iterable[Path]) -> str:
    """Return all that these headers declare: constants, structs, enums and functions."""
    found = [path.read_text(encoding="utf-8") for path in headers]
    # Types come before functions, because one may return an enum of a later header.
    return "".join(part(text) for part in (constants, types, functions) for text in found)


def constants(text: str) -> str:
    """Return the numeric #defines of the header `text` as cffi declarations. Plain numbers keep their values, which
    cffi needs for array sizes. Expressions become `...`, which the compiler fills in.
    """
    found = re.findall(r"^#define (\w+) +(\(|\d\w*)", text, re.MULTILINE)
    return "".join(f"#define {name} {'...' if value == '(' else value}\n" for name, value in found)


def types(text: str) -> str:
    """Return the structs and enums that a header defines."""
    return "\n".join(re.findall(r"^(?:struct|enum) \w+ \{.*?\};", text, re.MULTILINE | re.DOTALL)) + "\n"


def functions(text: str) -> str:
    """Return the prototypes of the functions of a header, also of inline ones, or of a C file, except static ones."""
    found = re.findall(r"^(?:static inline )?(?!static |_Static_assert)(\w[^;{}]*\))\s*[;{]", text, re.MULTILINE)
    return "".join(f"{prototype};\n" for prototype in found)


def struct(name: str, header: Path) -> str:
    """Return the definition of a struct, with its comments. It must not contain another struct definition. Raises
    ValueError if the header does not define it.
    """
    text = header.read_text(encoding="ascii")
    begin = text.index(f"struct {name} {{")
    return text[begin : text.index("};", begin)] + "};\n"


def table() -> str:
    """Return the definitions of `struct ck_hypervisor` and `struct ck_bitmap`."""
    return struct("ck_bitmap", HERE / "bitmap.h") + struct("ck_hypervisor", HERE / "hypervisor.h")


def table_and_modes() -> str:
    """Return the C declarations that tests need to call a hypervisor's function table: table() and CK_HARVEST_*."""
    flags = "".join(f"#define CK_HARVEST_{flag} ...\n" for flag in ("PEEK", "CLEAN", "FINAL"))
    return flags + table()
