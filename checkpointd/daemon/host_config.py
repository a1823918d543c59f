"""Reads the configuration file. While it is invalid, its last valid copy is used, so that recoveries still work.

The file is valid only as a whole: a misspelt table or key may be the one that sets the state directory. For the same
reason, the copy is looked up in the default state directory. In a cluster the agent stores the copy after each change,
since only the agent has the options of all guests. In a pair, each daemon does so when it starts or reloads.
"""

from __future__ import annotations

import argparse
import os
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from checkpointd.daemon import options, paths
from checkpointd.daemon.config import AgentOptions, CommonOptions, PrimaryOptions, SecondaryOptions
from checkpointd.daemon.options import OptionsT
from checkpointd.util import atomic
from checkpointd.util.errors import StateError, UsageError
from checkpointd.util.problem import Problem


def read_valid(file: Path | None = None, guests: Mapping[str, Mapping[str, str]] | None = None) -> str:
    """Validate the configuration `file`, by default paths.config_file(), and return its text.

    Raises UsageError unless every daemon could start with the file and no flag, and the file is consistent with the
    options of each guest in `guests`, which maps a guest's name to its options.
    """
    file, errors = file or paths.config_file(), options.OptionErrors()
    text = options.read_text(file, errors) if file else ""
    errors.fields.add("guest")  # the command line selects it
    try:
        roles = PrimaryOptions, SecondaryOptions, AgentOptions
        found = [options.parse(role, file, text, (), errors) for role in roles]
        used = {each.hypervisor for each in found if isinstance(each, CommonOptions)}
        if "embedded" in used and len(used) > 1:  # on a Xen host, that daemon would find no guest
            errors.add(str(_named(file)), 'set hypervisor = "embedded" in [primary] and [secondary], or in neither')
    except (ValueError, RecursionError):  # the limits of Python
        errors.add(str(_named(file)), "a number is too long, or a value is nested too deeply")
    errors.raise_if_any()
    for name, flags in (guests or {}).items():
        given = [options.OptionValue("", key.replace("-", "_"), value) for key, value in flags.items()]
        given = [each for each in given if each.field in options.rows(PrimaryOptions)]  # not those of a later release
        parsed = options.parse(PrimaryOptions, file, text, given, options.OptionErrors())
        for _, why in replace(parsed, uuid=name).contradictions():  # the agent selects the guest with --uuid
            errors.add(f"with the options of {name}", why)
    errors.raise_if_any()
    return text


def problem_of(error: UsageError, file: Path | None) -> Problem:
    """Return the `config-invalid` warning for an `error` that read_valid() has raised for the configuration `file`."""
    faults = "; ".join(line.strip() for line in str(error).splitlines()[1:])
    faults = faults.replace(f"{_named(file)}: ", "").replace(f"{_named(file)}:", "line ")
    effect = "Recoveries use its last valid version" if _last_valid(file) is not None else "No daemon can start with it"
    hint = "Correct the file, and run `checkpointd reload` on that host."
    return Problem("config-invalid", f"{_named(file)} is invalid: {faults}. {effect}.", hint)


def _named(file: Path | None) -> Path:
    return (file or paths.config_file() or paths.CONFIG_FILE).absolute()


def _copy(file: Path | None, state_dir: Path) -> Path:
    return state_dir / "last-valid" / "-".join(_named(file).parts[1:])


def store(file: Path | None, text: str, state_dir: Path) -> None:
    """Store `text`, which read_valid() has validated, as the last valid copy of the configuration `file`. Raises
    StateError.
    """
    if _named(file) == Path(os.devnull):
        return
    # The daemons that an agent starts have its `state_dir` as their default.
    for copy in {_copy(file, paths.default_state_dir()), _copy(file, state_dir)}:
        try:
            if not copy.exists() or copy.read_bytes() != text.encode():
                atomic.make_directory(copy.parent)
                atomic.put(copy.parent, copy.name, text.encode())
        except OSError as error:
            raise StateError(
                f"Cannot write {copy}: {error.strerror}. An invalid configuration file could prevent a recovery. "
                "Check that file system."
            ) from error


def _last_valid(file: Path | None) -> str | None:
    with suppress(OSError, UnicodeError):
        return _copy(file, paths.default_state_dir()).read_text(encoding="utf-8")
    return None


def load(
    role: type[OptionsT],
    args: argparse.Namespace,
    environ: Mapping[str, str] = os.environ,
    overrides: Mapping[str, str] | None = None,
) -> OptionsT:
    """Parse a role's options from `overrides`, flags, environment and configuration file. If that fails, retry with the
    file's last valid copy. Raises the original UsageError if there is no copy, or if the retry fails too.
    """
    file = options.file_of(args, environ)
    try:
        return options.load(role, args, environ, overrides, read_valid(file) if file else None)
    except UsageError:
        if (text := _last_valid(file)) is not None:
            with suppress(UsageError):
                return options.load(role, args, environ, overrides, text)
        raise


def configured(key: str, file: Path | None = None) -> dict[str, Any]:
    """Return the value of `key` in each table of the configuration file that has it, by the table's name.

    If the file is invalid, its last valid copy is read instead. Without such a copy, the invalid file is read anyway;
    UsageError is then raised if it is unreadable, or if it contains `key` and is not TOML.
    """
    if (file := file or paths.config_file()) is None:
        return {}
    try:
        return paths.values_of(tomllib.loads(read_valid(file)), key)
    except UsageError:
        errors = options.OptionErrors()
        if (text := _last_valid(file)) is None:  # no daemon has run with this file
            text = options.read_text(file, errors)
        errors.raise_if_any()
        with suppress(ValueError, RecursionError):
            return paths.values_of(tomllib.loads(text if key in text else ""), key)
        raise


def _directory(variable: str, key: str, file: Path | None) -> Path | None:
    given = os.environ.get(variable)
    return Path(given).absolute() if given else paths.host_directory(key, configured(key, file))


def state_dir(file: Path | None = None) -> Path:
    """Return the directory of keys and records: $CHECKPOINTD_STATE_DIR, or state-dir of the configuration `file` (by
    default config_file()), or default_state_dir(). Raises UsageError if that file cannot be read or parsed, and has no
    valid copy.
    """
    return _directory(paths.STATE_VARIABLE, "state-dir", file) or paths.default_state_dir()


def run_dir(file: Path | None = None) -> Path:
    """Return the directory of sockets and of the list of daemons: $CHECKPOINTD_RUN_DIR, or run-dir of the configuration
    `file` (by default config_file()), or default_run_dir(). Raises UsageError if that file cannot be read or parsed,
    and has no valid copy.
    """
    return _directory(paths.RUN_VARIABLE, "run-dir", file) or paths.default_run_dir()


def timeout_factor() -> int:
    """Return the option timeout-factor, which multiplies the cluster's timeouts on a slow host. Raises UsageError."""
    return load(AgentOptions, argparse.Namespace()).timeout_factor


def tolerant_timeout_factor() -> int:
    """Return this host's timeout-factor, or 1 if there is no valid configuration: `status` must work even then."""
    try:
        return timeout_factor()
    except UsageError:
        return 1
