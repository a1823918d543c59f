"""The kernel of a shell domain: the smallest ELF file from which xl builds a PVH domain.

The domain is created paused, and a checkpoint replaces its memory and registers, so the kernel never runs.
Source: Xen, docs/misc/pvh.pandoc and public/elfnote.h; System V ABI, chapters 4 and 5.
"""

from __future__ import annotations

import struct

_ADDRESS = 1 << 20  # physical; the conventional load address
_CODE = bytes((0xFA, 0xF4, 0xEB, 0xFD))  # cli; hlt; jmp to the hlt
_PHYS32_ENTRY = 18  # XEN_ELFNOTE_PHYS32_ENTRY, the only note that PVH requires
_MIN_SIZE = 1024  # bytes; xl first probes for other formats, whose headers end below this

_FILE_HEADER = struct.Struct("<16sHHIIIIIHHHHHH")  # Elf32_Ehdr
_SEGMENT = struct.Struct("<8I")  # Elf32_Phdr: type, offset, two addresses, two sizes, flags, alignment
_SECTION_SIZE = 40  # bytes of an Elf32_Shdr
_IDENT = b"\x7fELF\x01\x01\x01"  # 32 bits, little endian, version 1
_EXECUTABLE, _I386 = 2, 3
_LOAD, _NOTE = 1, 4
_READ, _READ_EXECUTE = 4, 5


def stub_kernel(program: bytes = _CODE) -> bytes:
    """Return the content of the file for `kernel=` in the shell's configuration. `program`: 32-bit machine code."""
    note = struct.pack("<III4sI", 4, 4, _PHYS32_ENTRY, b"Xen", _ADDRESS)
    note_at = _FILE_HEADER.size + 2 * _SEGMENT.size
    code_at = note_at + len(note)
    header = _FILE_HEADER.pack(
        *(_IDENT, _EXECUTABLE, _I386, 1, _ADDRESS, _FILE_HEADER.size, 0, 0),
        *(_FILE_HEADER.size, _SEGMENT.size, 2, _SECTION_SIZE, 0, 0),
    )
    code = _SEGMENT.pack(_LOAD, code_at, _ADDRESS, _ADDRESS, len(program), len(program), _READ_EXECUTE, 4)
    notes = _SEGMENT.pack(_NOTE, note_at, 0, 0, len(note), 0, _READ, 4)
    return b"".join((header, code, notes, note, program)).ljust(_MIN_SIZE, b"\0")
