"""No code can destroy a volume without a LossProof (docs/design/invariants.md).

Each call that deletes, truncates, renames or opens a file for writing must follow an unconditional `proof.require()` of
its argument, or be listed in REVIEWED. The syntax does not show which file a call affects, so a new call fails this
test until its author has decided that.
"""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Iterator

import pytest

from tests.support import ROOT

PRODUCT = ROOT / "checkpointd"
# Any reference counts, so that a callback or an alias is found too.
DESTRUCTIVE = re.compile(
    r"(.*\.)?(unlink|rename|rmtree|write_bytes|write_text|pwritev?|sendfile|copy_file_range|FileIO)"
    r"|.*\.(f?truncate|fallocate|fs\.punch_hole|O_WRONLY|O_RDWR|O_TRUNC|MADV_REMOVE)"
    r"|.*\.(extractall|unpack_archive|\w*FileHandler)"
    r"|os\.(remove|renames|replace|system)|(pathlib\.)?Path\.replace|shutil\.(move|copy\w*)"
    # The product's own functions that write to any path.
    r"|.*\.(atomic\.(put|put_volatile|remove)|file_io\.replacing|open_exclusively|write_journal|recovery\.recover)"
)
WRITING_CLASSES = {"DirectFile", "DiskStore", "UndoFile", "OverlayFile", "SpoolFile"}
PROGRAMS = (
    "lvremove|lvreduce|lvresize|lvrename|lvconvert|vgremove|pvcreate|pvremove|blkdiscard|wipefs|mkfs|mke2fs|mkswap|e2fsck"
    "|sfdisk|sgdisk|parted|shred|dd|truncate|fallocate|rsync"
)
COMMAND = re.compile(rf"(?:^|[;&|] *)(?:/[\w/]*/)?({PROGRAMS}|qemu-img|rm|mv|cp)(?:[ .]|$)")
# Functions with the arguments of open(). Any other `open` may be that of a Path, whose first argument is the mode.
OPENS_PATH = re.compile(r"((io|codecs|gzip|bz2|lzma|tarfile)\.)?open|.*\.(Zip|Gzip|Tar)File")
MODE = re.compile(r"(?i)mode|'[rwab+]+'")  # a computed mode, as opposed to the argument of another class's open()

# The destructive calls that need no proof, by reason and by module.
REVIEWED = {
    "It creates or extends a volume, or opens it for the guest, which the start gate has admitted.": {
        "devices.block.allocation": "O_WRONLY ftruncate unlink",
        "devices.block.loop": "O_RDWR O_RDWR O_RDWR",
        "hypervisor.embedded.volume": "O_RDWR O_RDWR O_RDWR open open truncate truncate unlink unlink",
    },
    "It completes or rolls back a volume from its own journal. No epoch is lost.": {
        "admin.ownership_overrides": "recover",
        "cluster.local.final_disks": "recover",
        "cluster.local.replica_claim": "recover",
        "secondary.disk.recovery": "DiskStore OverlayFile SpoolFile UndoFile open_exclusively open_exclusively",
        "secondary.guest.worker": "recover",
        "secondary.learners": "recover",
    },
    "It checks the proof against each open volume before it creates the store, and copies the journal to resize it.": {
        "secondary.disk.replica": "DirectFile DiskStore OverlayFile SpoolFile UndoFile write_journal"
        + 2 * " open_exclusively"
    },
    "It writes no bytes, or the word is not a command that it runs.": {
        "admin.cluster.guest_commands": "cp",
        "cluster.local.volumes": "lvremove rm",
        "devices.block.tracking.storage_probe": "O_WRONLY pwrite",
        "hypervisor.xen.devices.attached": "qemu-img",
        "hypervisor.xen.scratch.domain": "rm",
        "secondary.disk.learner": "replace",
    },
    "Its callers are checked.": {
        "secondary.disk.files": "DirectFile O_RDWR O_RDWR O_TRUNC ftruncate ftruncate open punch_hole punch_hole "
        "pwritev replace unlink",
        "util.fs": "fallocate",
        "util.atomic": "O_TRUNC O_WRONLY ftruncate unlink",
    },
    "The operator names the path, and the file must be new or of the kind that is written.": {
        "admin.cluster.bundles": "put put put put put put rename rename",
        "admin.snapshot.save": "replacing",
        "cli.diagnose": "O_WRONLY open open",
        "cli.stream": "replacing",
        "wire.stream.file_io": "replace unlink",
    },
    "The file is memory, a kernel interface, or has a name that checkpointd has chosen. It is no volume.": {
        "admin.cluster.hosts": "put rmtree",
        "cli.stdio": "FileIO FileIO FileIO O_RDWR O_WRONLY",
        "cluster.local.daemons": "write_bytes",
        "cluster.local.domains": "put_volatile unlink unlink",
        "cluster.local.purge": "unlink",
        "cluster.local.services": "rename rename unlink unlink unlink write_bytes write_text",
        "cluster.membership": "put put remove rmtree",
        "cluster.store": "open replace",
        "daemon.agent_wake": "unlink unlink",
        "daemon.control": "rename unlink unlink",
        "daemon.crash_report": "open",
        "daemon.event_hook": "open rename unlink",
        "daemon.failure": "put_volatile write_bytes",
        "daemon.history": "O_WRONLY rename",
        "daemon.host_config": "put",
        "daemon.registry": "rename unlink write_bytes",
        "daemon.stop_markers": "unlink",
        "devices.block.capture.nbd_server": "O_RDWR replace write_bytes write_bytes" + 7 * " unlink",
        "devices.block.dm": "O_RDWR O_RDWR",
        "devices.block.nbd_device": "write_text",
        "devices.block.tracking.change_log": "O_RDWR put remove unlink unlink",
        "devices.block.tracking.dm_era": "open",
        "devices.net.buffer": "unlink unlink",
        "devices.net.isolated_network": "write_text",
        "devices.net.state": "put_volatile",
        "devices.net.tc": "O_RDWR write_text",
        "ha.fencing.shared_result": "open write_bytes",
        "ha.handovers": "put_volatile unlink",
        "ha.permits": "put_volatile unlink",
        "secondary.replica.spill": "ftruncate pwrite",
        "ha.store": "O_RDWR O_RDWR ftruncate put pwrite unlink unlink unlink",
        "hypervisor.xen.restart": "put remove",
        "hypervisor.embedded.boot": "truncate",
        "hypervisor.embedded.domain_dir": "O_RDWR rename rename rename write_bytes write_bytes" + 4 * " unlink",
        "hypervisor.embedded.drill": "pwrite truncate",
        "hypervisor.embedded.host": "O_WRONLY",
        "hypervisor.embedded.hypervisor": "unlink unlink",
        "hypervisor.embedded.incoming": "open truncate",
        "hypervisor.embedded.replica_file": "O_RDWR O_RDWR O_WRONLY punch_hole pwrite unlink unlink unlink",
        "hypervisor.embedded.retained_memory": "open",
        "hypervisor.embedded.secondary_host": "truncate",
        "hypervisor.embedded.secondary_vm": "truncate",
        "hypervisor.local_memory": "ftruncate punch_hole",
        "hypervisor.xen.devices.hotplug": "open write_text",
        "hypervisor.xen.devices.vifs": "unlink",
        "hypervisor.xen.drill.removal": "rmtree",
        "hypervisor.xen.recovery.engine_state": "O_RDWR O_RDWR O_TRUNC ftruncate put_volatile pwrite unlink unlink",
        "hypervisor.xen.recovery.unplug": "unlink",
        "hypervisor.xen.restore.orphans": "put_volatile unlink",
        "hypervisor.xen.restore.receiver": "write_text",
        "hypervisor.xen.shell.promotion": "put_volatile unlink",
        "hypervisor.xen.toolstack.last_domain": "replace unlink write_bytes",
        "hypervisor.xen.toolstack.lifecycle": "unlink write_text",
        "hypervisor.xen.toolstack.monitor": "open open",
        "primary.backoff_file": "unlink write_bytes",
        "primary.slot_table": "O_RDWR pwrite",
        "secondary.disk.baselines": "put remove",
        "secondary.disk.earlier_layouts": "rename",
        "secondary.drill.results": "put",
        "secondary.replica.export": "replace replacing unlink unlink",
        "util.high_water": "O_WRONLY",
        "util.program": "open",
        "util.reserve": "open rename rename unlink unlink",
        "util.hardening": "write_bytes",
        "util.spawn": "open open rename write_text",
        "util.syscalls": "open",
        "wire.keys": "O_WRONLY open replace unlink unlink",
    },
}

# What creates a proof or a consent, or declares a volume to be blank, and the only modules that may use it.
ORIGINS = {
    "LossProof": {"ha.containment"},
    "_identities": {"devices.block.proof"},
    "prove": {"ha.containment", "secondary.guest.overwrite_check"},
    "prove_for_removal": {"cluster.local.purge"},
    "prove_temporary": {"cluster.local.volumes"},
    "to_destroy": {"admin.ownership_overrides", "cluster.local.volumes"},
    "content_id": {"devices.block.tracking.write_evidence", "ha.consent"},
    "ownership_overrides.discard": {"admin.ownership_commands"},
    "ownership_overrides.consents": {"admin.ownership_commands"},
    "blank=": {"ha.containment", "ha.start_gate", "secondary.guest.overwrite_check"},
}


def walk(node: ast.AST) -> Iterator[ast.AST]:
    """Like ast.walk(), without annotations and isinstance(), which only name a type."""
    yield node
    skipped = [getattr(node, "annotation", None), getattr(node, "returns", None)]
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "isinstance":
        skipped.append(node.args[1])
    for child in ast.iter_child_nodes(node):
        if child not in skipped:
            yield from walk(child)


class Module:
    def __init__(self, source: str) -> None:
        self.nodes = list(walk(ast.parse(source)))
        self._imports = {
            alias.asname or alias.name: f"{node.module}.{alias.name}"
            if isinstance(node, ast.ImportFrom)
            else alias.name
            for node in self.nodes
            if isinstance(node, ast.Import | ast.ImportFrom)
            for alias in node.names
        }

    def name_of(self, node: ast.AST) -> str:
        """Return the dotted name of an expression, with imports resolved; "": it has none."""
        match node:
            case ast.Name(name):
                return self._imports.get(name, name)
            case ast.Attribute(value, name) | ast.Call(ast.Name("getattr"), [value, ast.Constant(str(name)), *_]):
                return f"{self.name_of(value)}.{name}"
            case ast.keyword(str(name)):
                return f"{name}="
            case ast.Call(ast.Name("VolumeProbe") | ast.Attribute(_, "VolumeProbe"), [_, _, _, _, *_]):
                return "blank="
        return ""

    def operation(self, node: ast.AST) -> str | None:
        """Return how a node may destroy data."""
        name = self.name_of(node)
        if name and DESTRUCTIVE.fullmatch(name) and not name.endswith(".allocation.rename"):  # that takes a proof
            return name.rpartition(".")[2]
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and (command := COMMAND.search(node.value)):
            return command[1]
        if not isinstance(node, ast.Call):
            return None
        called = self.name_of(node.func)
        last, keywords = called.rpartition(".")[2], {each.arg: each.value for each in node.keywords}
        if last in WRITING_CLASSES:
            return None if getattr(keywords.get("read_only"), "value", None) is True else last
        if last == "replace" and called != "dataclasses.replace" and len(node.args) + len(keywords) == 1:
            return last  # of a Path; that of a str has two arguments
        if any(isinstance(each, ast.Attribute) and each.attr == "replace" for each in node.args[:-1]):
            return "replace"  # a callback, followed by its argument
        if called == "os.open" or last == "open_fd":
            return last if any(isinstance(flags, ast.Constant) for flags in node.args[1:2]) else None
        if last == "open" or OPENS_PATH.fullmatch(called):
            match keywords.get("mode") or next(iter(node.args[1 if OPENS_PATH.fullmatch(called) else 0 :]), None):
                case ast.Constant(mode):
                    return last if re.fullmatch(r"[rbt]*[wa+][bt+]*(:\w+)?", str(mode)) else None
                case ast.expr() as computed if OPENS_PATH.fullmatch(called) or MODE.search(ast.unparse(computed)):
                    return last
        return None

    def unproven(self) -> Counter[str]:
        """Count the destructive operations that do not follow the check of a proof."""
        proven: set[ast.AST] = set()
        for function in self.nodes:
            if isinstance(function, ast.FunctionDef) and "proof: LossProof" in ast.unparse(function.args):
                proven.update(proven_in(function))
        return Counter(filter(None, (self.operation(each) for each in self.nodes if each not in proven)))


def proven_in(function: ast.FunctionDef) -> Iterator[ast.AST]:
    """Yield the parts of each call that uses a checked path, or a variable that was computed from one."""
    checked: set[str] = set()
    for statement in function.body:
        match statement:
            case ast.Expr(ast.Call(ast.Attribute(ast.Name("proof"), "require"), [ast.Name(path), *_])):
                checked.add(path)
        for node in ast.walk(statement):
            names = [each for each in ast.walk(node) if isinstance(each, ast.Name)]
            if checked.isdisjoint(each.id for each in names):
                continue
            if isinstance(node, ast.Assign | ast.NamedExpr):
                checked.update(each.id for each in names if isinstance(each.ctx, ast.Store))
            elif isinstance(node, ast.Call):
                yield from ast.walk(node)


def violations(name: str, source: str) -> list[str]:
    module = Module(source)
    found = module.unproven()
    reviewed = Counter(word for modules in REVIEWED.values() for word in modules.get(name, "").split())
    names = [each.split(".") for each in set(map(module.name_of, module.nodes))]
    used = {".".join(parts[-length:]) for parts in names for length in (1, 2)}
    return [
        *(f"{name}: {each} needs a LossProof, or an entry in REVIEWED" for each in (found - reviewed).elements()),
        *(f"{name}: remove {each} from REVIEWED" for each in (reviewed - found).elements()),
        *(f"{name} may not use {each}" for each in used & ORIGINS.keys() if name not in ORIGINS[each]),
    ]


def sources() -> dict[str, str]:
    files = [file for package in PRODUCT.iterdir() if package.is_dir() for file in package.rglob("*.py")]
    files += PRODUCT.glob("*.py")
    return {".".join(file.relative_to(PRODUCT).with_suffix("").parts): file.read_text("utf-8") for file in files}


def test_product_destroys_no_volume_without_a_proof() -> None:
    modules = {name: "" for listed in REVIEWED.values() for name in listed} | sources()
    assert [each for name, source in modules.items() for each in violations(name, source)] == []


def test_installed_scripts_remove_only_links_to_units() -> None:
    patterns = ("debian/checkpointd.p*", "systemd/*.service", "xen/*checkpointd*")
    files = [file for pattern in patterns for file in (ROOT / "deploy").glob(pattern)]
    lines = (line.strip() for file in files for line in file.read_text("utf-8").splitlines())
    assert [line for line in lines if re.match(rf"[^#]*(\b({PROGRAMS}|rm|mv|cp) |-delete)", line)] == [
        "rm -f /etc/systemd/system/multi-user.target.wants/checkpointd*.service"
    ]


@pytest.mark.parametrize(
    "planted",
    [
        "path.unlink()",
        "undo.callback(path.unlink)",
        "getattr(path, 'unlink')()",
        "from os import remove as drop; drop(path)",
        "os.truncate(path, 0)",
        "other.rename(path)",
        "other.replace(path)",
        "os.replace(other, path)",
        "shutil.rmtree(path.parent)",
        "shutil.copyfile(other, path)",
        "path.write_bytes(b'')",
        "open(path, 'wb')",
        "open(path, mode)",
        "path.open(mode='r+b')",
        "os.open(path, os.O_RDWR)",
        "libc.fallocate(fd, PUNCH_HOLE, 0, size)",
        "_lvm('lvremove', name)",
        "subprocess.run(f'/sbin/blkdiscard {path}', shell=True)",
        "DirectFile(path)",
        "from checkpointd.util.atomic import put; put(path.parent, path.name, b'')",
        "def unchecked(path, proof: LossProof): path.unlink()",
        "def late(path, proof: LossProof):\n path.unlink()\n proof.require(path)",
        "LossProof({})",
        "from checkpointd.devices.block.proof import LossProof as Alias; Alias({})",
        "class Forged(LossProof): pass",
        "proof._identities[path] = identity",
        "containment.prove_temporary(uuid, volume)",
        "consent.to_destroy(path, identity, disk)",
        "replace(volume, blank=True)",
        "VolumeProbe(disk, path, identity, True)",
        "path.open(mode)",
        "io.open(path, mode)",
        "os.open(path, 1)",
        "open_fd(path, 1)",
        "zipfile.ZipFile(path, 'w')",
        "logging.FileHandler(path)",
        "archive.extractall(path.parent)",
        "Path.replace(other, path)",
        "undo.callback(other.replace, path)",
        "run(['sh', '-c', f'sync && rm {path}'])",
        "run(['mkswap', path])",
        "def other(path, old, proof: LossProof):\n proof.require(path)\n old.unlink()",
        "def forced(path, proof: LossProof):\n if not force: proof.require(path)\n path.unlink()",
        "def ignored(path, proof: LossProof):\n with suppress(VolumeError): proof.require(path)\n path.unlink()",
        "ownership_overrides.discard(guest)",
        "ownership_overrides.consents(record)",
    ],
)
def test_planted_call_is_found_also_in_a_reviewed_module(planted: str) -> None:
    source = (PRODUCT / "devices/block/allocation.py").read_text("utf-8")
    assert not violations("devices.block.allocation", source)
    assert violations("devices.block.allocation", source + planted)
