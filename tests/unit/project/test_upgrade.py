"""Whoever upgrades may keep the options of the release before: each is accepted, from wherever it is given."""

from __future__ import annotations

import argparse
from pathlib import Path

import pytest

from checkpointd import __version__
from checkpointd.daemon import options
from checkpointd.daemon.config import ExporterOptions, PrimaryOptions, SecondaryOptions

ROLES: dict[str, type[options.Options]] = {
    "primary": PrimaryOptions,
    "secondary": SecondaryOptions,
    "exporter": ExporterOptions,
}
DAEMON = "run-dir=/r log-level=debug log-format=json"
BOTH = f"{DAEMON} hypervisor=embedded unsafe-untested-xen=true no-metrics=true state-dir=/s"
# All options of release 0.1, in sets that go together.
BEFORE = [
    (
        "primary",
        f"{BOTH} domid=4 namespace=x secondary=b:1:2 interval=auto pause-share=2% heartbeat=40ms ack-timeout=9s "
        "standby-timeout=2s standby-loss=run suspend-timeout=4s give-up-after=50s arena=16MiB arenas=3 "
        "mapping-budget=1GiB audit-pages=8 max-live-rounds=20 copy-ahead=on pause-threads=2 reduce=always "
        "delta-history=32MiB zero-pages=false unsafe-disk=true unsafe-output=true metrics=127.0.0.1:auto",
    ),
    ("primary", "uuid=2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11 interval=auto added-latency=30ms"),
    (
        "secondary",
        f"{BOTH} listen=::1 control-port=1 bulk-port=2 namespace=x silence=2s engine-restart=9s fence-timeout=4s "
        "fence-command=/f fence-check=/c unsafe-no-fencing=true activate-paused=true image=disk image-dir=/i "
        "keep-images=/k epoch-memory=1GiB metrics=127.0.0.1:1",
    ),
    ("exporter", f"{DAEMON} metrics=127.0.0.1:1"),
]


@pytest.mark.parametrize("place", ["flags", "environment", "file"])
@pytest.mark.parametrize(("role", "given"), BEFORE)
def test_the_options_of_the_release_before_are_accepted(role: str, given: str, place: str, tmp_path: Path) -> None:
    cls = ROLES[role]
    values = dict(word.split("=") for word in given.split())
    parser = argparse.ArgumentParser()
    options.add_arguments(parser, cls)
    if place == "file":
        lines = [
            f"{name} = {v if v.isdigit() or v == 'true' or v == 'false' else repr(v)}" for name, v in values.items()
        ]
        file = tmp_path / "checkpointd.toml"
        file.write_text("\n".join([f"[{role}]", *lines]))
        values = {"config": str(file)}
    environ = {f"CHECKPOINTD_{name.upper().replace('-', '_')}": value for name, value in values.items()}
    flags = [f"--{name}={value}" for name, value in values.items()]
    args = parser.parse_args([] if place == "environment" else flags)
    options.load(cls, args, environ if place == "environment" else {})


def test_what_is_removed_is_accepted_for_one_release() -> None:
    """A later one drops its row."""
    now = ".".join(__version__.split(".")[:2])
    assert {row.since for cls in ROLES.values() for row in cls.removed.values()} <= {now}
