from __future__ import annotations

import argparse
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from checkpointd.daemon import config
from checkpointd.daemon import options as settings
from checkpointd.daemon.config import PrimaryOptions, SecondaryOptions
from checkpointd.daemon.options import ListenAddress, SecondaryAddress
from checkpointd.daemon.units import BadValueError
from checkpointd.util.errors import UsageError
from tests.support import ROOT

MS = 1_000_000


def namespace(cls: type[settings.Options], *argv: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    settings.add_arguments(parser, cls)
    args, unknown = parser.parse_known_args(argv)
    args.unknown = unknown
    return args


def primary(*argv: str, environ: Mapping[str, str] | None = None) -> PrimaryOptions:
    return settings.load(PrimaryOptions, namespace(PrimaryOptions, *argv), environ or {})


def secondary(*argv: str, environ: Mapping[str, str] | None = None) -> SecondaryOptions:
    return settings.load(SecondaryOptions, namespace(SecondaryOptions, *argv), environ or {})


def faults_of(*argv: str, environ: Mapping[str, str] | None = None) -> list[str]:
    with pytest.raises(UsageError) as caught:
        primary(*argv, environ=environ)
    return [line.strip() for line in str(caught.value).splitlines()[1:]]


def test_defaults_of_the_primary() -> None:
    options = primary("--domid", "4")
    assert options.domid == 4
    assert options.interval == 100 * MS
    assert options.secondary == SecondaryAddress("127.0.0.1", 10946, 10947)
    assert options.metrics == ListenAddress("127.0.0.1", None)
    assert options.checkpoint_buffer == 32 << 20
    assert options.unsafe == []
    assert options == PrimaryOptions(domid=4)  # the dataclass has the same defaults


def test_defaults_of_the_secondary() -> None:
    options = secondary()
    assert (options.control_port, options.bulk_port) == (10946, 10947)
    assert options.metrics == ListenAddress("127.0.0.1", 10949)
    assert options.peer_timeout == 1000 * MS
    assert options.replica_dir is None
    assert options == SecondaryOptions()


def test_flag_before_environment_before_file_before_default(tmp_path: Path) -> None:
    file = tmp_path / "c.toml"
    file.write_text('[primary]\ndomid = 4\ninterval = "10ms"\nheartbeat = "11ms"\ncheckpoint-buffers = 3\n')
    environ = {"CHECKPOINTD_INTERVAL": "20ms", "CHECKPOINTD_HEARTBEAT": "21ms"}
    options = primary("--config", str(file), "--interval", "30ms", environ=environ)
    assert options.interval == 30 * MS
    assert options.heartbeat == 21 * MS
    assert options.checkpoint_buffers == 3
    assert options.peer_timeout == 1000 * MS


def test_an_interval_that_is_chosen() -> None:
    options = primary("--domid", "4", "--interval", "auto", "--max-overhead", "2.5%")
    assert (options.interval, options.max_overhead, options.added_latency) == (None, 0.025, None)
    options = primary("--domid", "4", "--interval", "auto", "--added-latency", "30ms")
    assert (options.interval, options.max_overhead, options.added_latency) == (None, None, 30 * MS)


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["--interval", "auto"], "auto needs one goal: give --max-overhead or --added-latency"),
        (
            ["--interval", "auto", "--max-overhead", "1%", "--added-latency", "30ms"],
            "auto needs one goal: give --max-overhead or --added-latency",
        ),
    ],
)
def test_an_interval_that_is_chosen_needs_one_target(words: list[str], told: str) -> None:
    assert faults_of("--domid", "4", *words) == [f"--interval and --max-overhead and --added-latency: {told}"]


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["--max-overhead", "1%"], "--interval and --max-overhead: this goal goes with --interval auto or --on-demand"),
        (["--added-latency", "30ms"], "--interval and --added-latency: this goal goes with --interval auto only"),
        (
            ["--on-demand", "--interval", "auto", "--max-overhead", "1%"],
            "--on-demand and --interval: give the least time between two epochs, not auto",
        ),
        (
            ["--on-demand", "--interval", "2s"],
            "--max-interval and --interval: the longest time between two epochs is less than the shortest",
        ),
    ],
)
def test_options_of_the_interval_that_do_not_go_together(words: list[str], told: str) -> None:
    assert faults_of("--domid", "4", *words) == [told]


@pytest.mark.parametrize("text", ["5", "0%", "51%", "five%", "1e1%", "5 %"])
def test_what_is_no_share_is_refused(text: str) -> None:
    (told,) = faults_of("--domid", "4", "--interval", "auto", "--max-overhead", text)
    assert told.startswith("--max-overhead: ")


def test_an_empty_variable_is_unset() -> None:
    assert primary("--domid", "1", environ={"CHECKPOINTD_INTERVAL": ""}).interval == 100 * MS


def test_variables_that_the_project_uses_for_something_else_are_no_mistakes() -> None:
    sources = [path for top in ("checkpointd", "primary", "secondary", "tests") for path in (ROOT / top).rglob("*.py")]
    texts = [path.read_text(encoding="utf-8") for path in sources if path.name != Path(__file__).name]
    used = {name for text in texts for name in re.findall(r"\bCHECKPOINTD_[A-Z_]+[A-Z]\b", text)}
    assert {"CHECKPOINTD_FAULTS", "CHECKPOINTD_FENCE_HOST", "CHECKPOINTD_RUN_DIR"} <= used
    faults = settings.OptionErrors()
    settings._find_strange_variables(dict.fromkeys(used, "x"), PrimaryOptions.names_of_all_roles(), faults)
    assert [line for line in faults.lines if "_H:" not in line] == []  # C's guards against a header read twice


def test_the_file_may_be_named_by_the_environment(tmp_path: Path) -> None:
    file = tmp_path / "c.toml"
    file.write_text("[primary]\ndomid = 9\n")
    assert primary(environ={"CHECKPOINTD_CONFIG": str(file)}).domid == 9


def test_every_fault_of_every_source_is_told_at_once(tmp_path: Path) -> None:
    file = tmp_path / "c.toml"
    file.write_text(
        '# a comment with interval = "1s" in it\n'
        "[secondary]\n"
        'interval = "not looked at"\n'
        "[primary]\n"
        "interval = 100\n"
        'hart-beat = "1s"\n'
        '"checkpoint-buffers" = 1\n'
        'no-metrics = "yes"\n'
        "[primry]\n"
    )
    told = faults_of(
        "--config",
        str(file),
        "--on-peer-loss",
        "pray",
        "--intreval=3",
        environ={
            "CHECKPOINTD_DELTA_CACHE": "32",
            "CHECKPOINTD_DELTA_CACHEE": "32MiB",
            "CHECKPOINTD_LISTEN": "other role",
        },
    )
    assert told == [
        "--intreval=3: no such option; did you mean --interval?",
        "CHECKPOINTD_DELTA_CACHEE: no such option; did you mean CHECKPOINTD_DELTA_CACHE?",
        f"{file}:9: 'primry' is not one of the tables [primary], [secondary], [exporter]",
        f"{file}:5: interval must be a string in quotes, not 100",
        f"{file}:6: no such option: hart-beat; did you mean heartbeat?",
        f"{file}:8: no-metrics must be true or false, not 'yes'",
        f"{file}:7: checkpoint-buffers: 1 is not between 2 and 16",
        "CHECKPOINTD_DELTA_CACHE: '32' is not a size with its unit, such as 64KiB, 256MiB or 1GB",
        "--on-peer-loss: 'pray' is not one of block, continue",
        "--domid: which guest? give its domid (or --uuid)",
    ]


@pytest.mark.parametrize(
    ("content", "told"),
    [
        (b"[primary]\ninterval = \n", ":2: Invalid value"),
        (b"\xff", ": is not text in UTF-8"),
        (b"primary = 3\n", ":1: 'primary' is not one of the tables"),
        (b"[primary]\nconfig = 'x'\n", ":2: no such option: config"),
        (b"[primary]\nack_timeout = '1s'\n", ":2: no such option: ack_timeout; did you mean ack-t"),
        (b"[primary]\ncheckpoint-buffers = true\n", ":2: checkpoint-buffers must be a whole number, not True"),
    ],
)
def test_a_faulty_file(tmp_path: Path, content: bytes, told: str) -> None:
    file = tmp_path / "c.toml"
    file.write_bytes(content)
    faults = faults_of("--domid", "1", "--config", str(file))
    assert len(faults) == 1
    assert faults[0].startswith(f"{file}{told}")


def test_a_missing_file() -> None:
    assert faults_of("--domid", "1", "--config", "/nonexistent/c.toml") == [
        "/nonexistent/c.toml: cannot be read: No such file or directory"
    ]


@pytest.mark.parametrize(
    ("argv", "told"),
    [
        (["--domid", "1", "--uuid", "0" * 8 + "-0000-0000-0000-" + "0" * 12], "--domid and --uuid"),
        (["--domid", "1", "--peer-timeout", "149ms"], "--peer-timeout and --heartbeat: one"),
        (["--domid", "1", "--interval", "10s", "--ack-timeout", "9s"], "--ack-timeout and --inter"),
        (["--domid", "1", "--interval", "4ms"], "--interval: 4ms is not between 5ms and 10s"),
        (["--domid", "-1"], "--domid: -1 is not between 0 and 32751"),
        (["--domid", "1", "--uuid", "x"], "--uuid: 'x' is not a UUID"),
    ],
)
def test_what_contradicts_or_exceeds(argv: list[str], told: str) -> None:
    faults = faults_of(*argv)
    assert len(faults) == 1
    assert faults[0].startswith(told)


def test_a_faulty_option_contradicts_nothing() -> None:
    """The default takes the place of a faulty option, and must not be blamed for what nobody wrote."""
    assert len(faults_of("--domid", "1", "--heartbeat", "x", "--peer-timeout", "100ms")) == 1


def test_advanced_option_is_accepted_as_flag_but_omitted_from_help() -> None:
    assert primary("--domid", "4", "--heartbeat", "40ms").heartbeat == 40 * MS
    parser = argparse.ArgumentParser()
    settings.add_arguments(parser, PrimaryOptions)
    assert "--heartbeat" not in parser.format_help()


def test_the_example_configuration_is_what_a_daemon_does_without_one(tmp_path: Path) -> None:
    """Each line with a default counts. Those in capitals only say what an option takes."""
    text = (ROOT / "deploy" / "checkpointd.toml").read_text(encoding="utf-8")
    file = tmp_path / "checkpointd.toml"
    file.write_text(re.sub(r"^#([a-z-]+ = (?!\"[A-Z]+\"$))", r"\1", text, flags=re.MULTILINE))
    assert file.read_text().count("\nlog-level = ") == 3
    places = ("--state-dir", "/s", "--run-dir", "/r")
    for load, more in ((primary, ("--domid", "4", *places)), (secondary, places)):
        assert replace(load(*more, "--config", str(file)), config=None) == load(*more)


def test_every_choice_can_be_chosen() -> None:
    """No option offers a choice that is always refused."""
    for cls, load, needed in ((PrimaryOptions, primary, ("--domid", "4")), (SecondaryOptions, secondary, ())):
        for name, row in settings.rows(cls).items():
            for choice in row.kind.metavar.split("|") if row.kind.metavar.islower() else ():
                more = ("--replica-dir", "/x") if choice == "disk" else ()
                load(*needed, f"--{settings.name_of(name)}={choice}", *more)


def test_contradictions_of_the_secondary() -> None:
    with pytest.raises(UsageError, match="--replica-storage and --replica-dir"):
        secondary("--replica-storage", "disk")
    with pytest.raises(UsageError, match="the two ports must differ"):
        secondary("--control-port", "1", "--bulk-port", "1")
    assert secondary("--replica-storage", "disk", "--replica-dir", "/x").replica_dir == Path("/x")


def test_switches_may_be_turned_off_again() -> None:
    environ = {"CHECKPOINTD_UNSAFE_NO_FENCING": "yes"}
    assert secondary(environ=environ).unsafe == ["--unsafe-no-fencing"]
    assert secondary("--unsafe-no-fencing=no", environ=environ).unsafe == []
    assert secondary("--unsafe-no-fencing").unsafe_no_fencing is True


@pytest.mark.parametrize(
    ("text", "endpoint"),
    [
        ("standby.lan", SecondaryAddress("standby.lan", 10946, 10947)),
        ("h:1:2", SecondaryAddress("h", 1, 2)),
        ("[fe80::1]", SecondaryAddress("fe80::1", 10946, 10947)),
        ("[::1]:3:65535", SecondaryAddress("::1", 3, 65535)),
        ("fd77::2", SecondaryAddress("fd77::2", 10946, 10947)),
        ("fe80::1%eth0", SecondaryAddress("fe80::1%eth0", 10946, 10947)),
    ],
)
def test_addresses_of_a_secondary(text: str, endpoint: SecondaryAddress) -> None:
    read = primary("--domid", "1", "--secondary", text).secondary
    assert read == endpoint
    assert primary("--domid", "1", "--secondary", str(read)).secondary == endpoint


@pytest.mark.parametrize(
    "text",
    ["", ":", "h:1", "h:1:2:3", "h:0:1", "h:1:65536", "fd77::2:10946:10947", "[::1", "h:1:x", "h h", "h:\u0661:2"],
)
def test_what_is_no_address_of_a_secondary(text: str) -> None:
    assert len(faults_of("--domid", "1", "--secondary", text)) == 1


def test_a_port_behind_an_ipv6_address_without_brackets_is_asked_for_them() -> None:
    (fault,) = faults_of("--domid", "1", "--secondary", "fd77::2:10946:10947")
    assert "in brackets" in fault


@pytest.mark.parametrize("text", ["::1", "[::1]"])
def test_an_address_to_listen_on_may_have_brackets(text: str) -> None:
    assert secondary("--listen", text).listen == "::1"


def test_metrics_addresses() -> None:
    assert primary("--domid", "1", "--metrics", "[::]:0").metrics == ListenAddress("::", 0)
    assert faults_of("--domid", "1", "--metrics", "h") == ["--metrics: 'h' is not HOST:PORT"]
    with pytest.raises(UsageError, match="'auto' is not a port"):
        secondary("--metrics", "h:auto")


def test_every_row_of_both_tables_reads_its_own_default() -> None:
    for cls in (PrimaryOptions, SecondaryOptions):
        for name, row in settings.rows(cls).items():
            assert row.help, name
            if row.default:
                row.kind.parse(row.default)


@given(st.text(max_size=40))
def test_no_text_gets_past_a_kind_but_as_a_value(text: str) -> None:
    for cls in (PrimaryOptions, SecondaryOptions):
        for row in settings.rows(cls).values():
            with suppress(BadValueError):
                row.kind.parse(text)


def test_every_option_is_read_somewhere() -> None:
    sources = [path for top in ("checkpointd", "primary", "secondary") for path in (ROOT / top).rglob("*.py")]
    text = "".join(path.read_text(encoding="utf-8") for path in sources if path.name != "config.py")
    names = {name for cls in (PrimaryOptions, SecondaryOptions) for name in settings.rows(cls)}
    assert {name for name in names if not re.search(rf"options\.{name}\b", text)} == {"config"}


def test_ports_do_not_meet() -> None:
    fixed = {config.CONTROL_PORT, config.BULK_PORT, config.SECONDARY_METRICS_PORT}
    assert len(fixed) == 3
    assert max(fixed) < config.PRIMARY_METRICS_BASE
    assert config.PRIMARY_METRICS_BASE + config.LAST_DOMID <= settings.PORT_LIMIT
