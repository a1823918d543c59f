"""Enforces the import rules of docs/design/overview.md, and the safe start of Python interpreters."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterable
from functools import cache
from graphlib import CycleError, TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

import pytest

from tests.support import ROOT

PRODUCT = ROOT / "checkpointd"
# A package may import only from later layers.
LAYERS = (
    "cli",
    "admin",
    "cluster",
    "primary secondary",
    "hypervisor",
    "ha",
    "daemon",
    "wire",
    "devices",
    "native",
    "util",
)
LAYER_OF = {package: number for number, layer in enumerate(LAYERS, 1) for package in layer.split()}
BACKENDS = re.compile(r"checkpointd\.hypervisor\.(xen|embedded)\b")
READS_SYSTEM_CLOCK = re.compile(r"\b(monotonic|perf_counter|clock_gettime|uptime)(_ns)?\b")
# These create a daemon's clock, run outside its drivers, or only time their own blocking calls.
MAY_READ_SYSTEM_CLOCK = {
    "primary.overhead_table",  # other processes read its times
    "secondary.disk.apply_lag",  # it measures the storage, which no test's clock speeds up
    *("primary.main", "secondary.main"),
    *("wire.one_shot_client", "wire.supervisor_client"),
    *("wire.listener", "wire.rate_limit"),  # a block must end even if a test has stopped the daemon's clock
}
STARTS_PYTHON = re.compile(r"""sys\.executable|multiprocessing|ProcessPoolExecutor|(?<!\w)python3?['"]""")


def module_name(source: Path) -> str:
    return ".".join(source.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


def sources(package: str) -> list[Path]:
    return sorted((PRODUCT / package).rglob("*.py"))


MODULES = {module_name(source): source for package in LAYER_OF for source in sources(package)}


@cache
def imported_names(source: Path) -> list[str]:
    """Return the absolute name of everything that `source` imports, also in functions and under TYPE_CHECKING."""
    package = module_name(source.with_name("__init__.py"))
    names: list[str] = []
    for node in ast.walk(ast.parse(source.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            names += (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = resolve_name("." * node.level + (node.module or ""), package)
            names += (f"{base}.{alias.name}" for alias in node.names)
    return names


def imported_modules(source: Path) -> set[str]:
    """Return the modules of the product that `source` imports."""
    return {name if name in MODULES else name.rpartition(".")[0] for name in imported_names(source)} & MODULES.keys()


def code(source: Path) -> str:
    """Return a module's source without comments and docstrings."""
    tree = ast.parse(source.read_text(encoding="utf-8"))
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node):
            node.body[0] = ast.Pass()
    return ast.unparse(tree)


def code_matches(pattern: str | re.Pattern[str], source: Path) -> bool:
    """Search code(), which is slow, only if the text has a match."""
    return bool(re.search(pattern, source.read_text(encoding="utf-8")) and re.search(pattern, code(source)))


def test_every_package_has_a_layer() -> None:
    assert {path.name for path in PRODUCT.iterdir() if (path / "__init__.py").exists()} == LAYER_OF.keys()


def test_top_level_has_no_loose_modules() -> None:
    assert [path.name for path in PRODUCT.glob("*.py")] == ["__init__.py"]


def test_overview_lists_the_layers() -> None:
    overview = (ROOT / "docs/design/overview.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| (\d+) \| `(\w+)` \|", overview, re.MULTILINE)
    assert {package: int(number) for number, package in rows} == LAYER_OF


@pytest.mark.parametrize("package", LAYER_OF)
def test_package_imports_only_from_later_layers(package: str) -> None:
    imported = {module.split(".")[1] for source in sources(package) for module in imported_modules(source)}
    assert {other for other in imported - {package} if LAYER_OF[other] <= LAYER_OF[package]} == set()


def require_acyclic(graph: dict[str, set[str]]) -> None:
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        pytest.fail("import cycle: " + " imports ".join(reversed(error.args[1])))


def test_modules_have_no_import_cycle() -> None:
    require_acyclic({name: imported_modules(source) for name, source in MODULES.items()})


def test_folders_have_no_import_cycle() -> None:
    """A folder and its subfolder are two folders."""
    folder = {name: module_name(source.parent) for name, source in MODULES.items()}
    graph: dict[str, set[str]] = defaultdict(set)
    for name, source in MODULES.items():
        graph[folder[name]] |= {folder[other] for other in imported_modules(source)} - {folder[name]}
    require_acyclic(graph)


def test_only_commands_of_one_backend_import_it() -> None:
    users = {name for name, source in MODULES.items() if any(map(BACKENDS.match, imported_modules(source)))}
    outside = {name.removeprefix("checkpointd.") for name in users if not BACKENDS.match(name)}
    assert outside == {"cli.guest", "cli.disk"}


@pytest.mark.parametrize("role", ["primary", "secondary"])
def test_role_names_no_hypervisor_backend(role: str) -> None:
    assert [source.name for source in sources(role) if code_matches(r"""["'](xen|embedded)["']""", source)] == []


def test_roles_do_not_distinguish_a_pair_from_a_cluster() -> None:
    """They pass the record's arbiter on, and ha/ chooses by it."""
    mode = re.compile(r"ArbiterKind\.|(Pair|Cluster)(Owner|Standby)Arbiter|\b(in_cluster|in_pair)\b|\.managed\b")
    found = {module_name(each) for each in (*sources("primary"), *sources("secondary")) if code_matches(mode, each)}
    assert {name.removeprefix("checkpointd.") for name in found} == {
        "primary.preflight.estimate",  # `check` does not sample a guest for which an agent may start a primary
        "primary.preflight.gather",  # `check` finds the standby that the agent has chosen
        "secondary.machine.events",  # a default value
    }


def test_every_match_that_executes_instructions_has_a_default_case() -> None:
    """It calls assert_never(), or passes the rest on. Without it, mypy accepts a missing case."""
    defaults = {
        f"{name}:{node.lineno}": ast.unparse(node.cases[-1])
        for name, source in MODULES.items()
        if "execute(self" in (text := source.read_text(encoding="utf-8"))
        for function in ast.walk(ast.parse(text))
        if isinstance(function, ast.FunctionDef) and function.name.endswith("execute")
        for node in ast.walk(function)
        if isinstance(node, ast.Match)
    }
    assert defaults
    assert [place for place, case in defaults.items() if not re.match(r"case _:\n.*\(\w+\)$", case)] == []


def test_no_class_inherits_from_a_state_machine() -> None:
    suffix = "(Machine|Arbiter|Reconciler|ColoPolicy)"
    trees = [ast.parse(text) for source in MODULES.values() if re.search(suffix, text := source.read_text("utf-8"))]
    classes = [node for tree in trees for node in tree.body if isinstance(node, ast.ClassDef)]
    machines = {each.name for each in classes if re.search(f"{suffix}$", each.name)}
    assert {"PrimaryMachine", "SecondaryMachine", "PairStandbyArbiter"} <= machines
    assert {ast.unparse(base).rpartition(".")[2] for each in classes for base in each.bases} & machines == set()


def test_overview_names_existing_functions() -> None:
    overview = (ROOT / "docs/design/overview.md").read_text(encoding="utf-8")
    steps = re.findall(r"\| `([\w/]+\.(?:py|c))` \| `(\w+)` \|$", overview, re.MULTILINE)
    assert steps
    for path, function in steps:
        assert re.search(rf"(def|void) {function}\(", (PRODUCT / path).read_text(encoding="utf-8")), (path, function)


def test_drivers_read_only_the_injected_clock() -> None:
    """A test could not expire a timeout that is measured with another clock."""
    drivers = [source for package in ("primary", "secondary", "wire") for source in sources(package)]
    found = {module_name(source) for source in drivers if code_matches(READS_SYSTEM_CLOCK, source)}
    assert {name.removeprefix("checkpointd.") for name in found} == MAY_READ_SYSTEM_CLOCK


def test_only_spawn_starts_an_interpreter() -> None:
    """util/spawn.py keeps the current directory out of sys.path."""
    assert [name for name, path in MODULES.items() if code_matches(STARTS_PYTHON, path)] == ["checkpointd.util.spawn"]


def test_scripts_import_nothing_from_the_current_directory() -> None:
    """Without -P, `python -m` searches the current directory first."""
    files = [path for path in (ROOT / "deploy").rglob("*") if path.is_file() and "__pycache__" not in path.parts]
    lines = [line for path in files for line in path.read_text(encoding="utf-8").splitlines()]
    commands = [line for line in lines if re.search(r"python\S* .*-m ", line)]
    assert len(commands) > 1
    assert [line for line in commands if " -P -m " not in line] == []


def test_product_and_demo_do_not_import_tests() -> None:
    def top_levels(files: Iterable[Path]) -> set[str]:
        return {name.partition(".")[0] for source in files for name in imported_names(source)}

    assert top_levels(MODULES.values()) & {"checkpointd", "deploy", "tests"} == {"checkpointd"}
    assert top_levels((ROOT / "deploy/demos").glob("*.py")) & {"deploy", "tests"} == {"deploy"}


def test_timed_waits_in_c_use_the_monotonic_clock() -> None:
    """A condition variable uses CLOCK_REALTIME by default, so a step of the host's clock would lengthen the wait."""
    texts = {path: path.read_text("utf-8") for path in ROOT.glob("checkpointd/**/*.c")}
    waiting = [name for name, text in texts.items() if "pthread_cond_timedwait" in text]
    assert waiting
    assert [name for name in waiting if not re.search(r"condattr_setclock\(.*CLOCK_MONOTONIC", texts[name])] == []
