"""A fake xenstore in a directory, with the programs `xenstore-list`, `xenstore-read` and `xenstore-write` for PATH."""

from __future__ import annotations

from pathlib import Path

from tests.support.fakes.scripts import script

LIST = """
ls "$folder/$1"
"""
READ = """
for node; do
    [ -f "$folder/$node" ] || { echo "xenstore-read: couldn't read path $node" >&2; exit 1; }
    cat "$folder/$node"
    echo
done"""
WRITE = """
while [ $# -gt 1 ]; do
    mkdir -p "$(dirname "$folder/$1")"
    printf %s "$2" >"$folder/$1"
    shift 2
done"""


class FakeXenstore:
    """The programs are in `folder`/bin; put that first in PATH."""

    def __init__(self, folder: Path) -> None:
        self.programs = folder / "bin"
        self._nodes = folder / "nodes"
        self.programs.mkdir(parents=True)
        for name, body in (("xenstore-list", LIST), ("xenstore-read", READ), ("xenstore-write", WRITE)):
            script(self.programs / name, f"folder='{self._nodes}'{body}")

    def put(self, **nodes: str) -> None:
        """Write nodes below the one of a disk, which libxl names BACKEND."""
        for name, value in nodes.items():
            self.write(f"{BACKEND}/{name}", value)

    def write(self, node: str, value: str) -> None:
        path = self._nodes / node.lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(value)

    def remove(self, node: str) -> None:
        (self._nodes / node.lstrip("/")).unlink()

    def read(self, node: str) -> str | None:
        path = self._nodes / BACKEND / node
        return path.read_text() if path.exists() else None


BACKEND = "backend/vbd/4/51712"
