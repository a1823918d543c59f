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

from checkpointd.daemon import config, options
from checkpointd.daemon.config import PrimaryOptions, SecondaryOptions
from checkpointd.daemon.options import ListenAddress, SecondaryAddress
from checkpointd.daemon.units import BadValueError
from checkpointd.primary.machine.policy import interval_policy
from checkpointd.primary.machine.scheduler import Fixed, IntervalPolicy, OutputDriven
from checkpointd.util.errors import UsageError
from tests.support import ROOT

MS = 1_000_000


def namespace(cls: type[options.Options], *argv: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    options.add_arguments(parser, cls)
    args, unknown = parser.parse_known_args(argv)
    args.unknown = unknown
    return args


def primary(*argv: str, environ: Mapping[str, str] | None = None) -> PrimaryOptions:
    return options.load(PrimaryOptions, namespace(PrimaryOptions, *argv), environ or {})


def secondary(*argv: str, environ: Mapping[str, str] | None = None) -> SecondaryOptions:
    return options.load(SecondaryOptions, namespace(SecondaryOptions, *argv), environ or {})


def errors_of(*argv: str, environ: Mapping[str, str] | None = None) -> list[str]:
    with pytest.raises(UsageError) as caught:
        primary(*argv, environ=environ)
    return [line.strip() for line in str(caught.value).splitlines()[1:]]


def test_primary_defaults() -> None:
    parsed = primary("--domid", "4")
    assert parsed.domid == 4
    assert (parsed.interval, parsed.max_overhead) == (None, 0.75)
    assert parsed.secondary == SecondaryAddress("127.0.0.1", 10946, 10947)
    assert parsed.metrics == ListenAddress("127.0.0.1", None)
    assert parsed.buffer_memory is None
    assert parsed.unsafe == []
    assert parsed == PrimaryOptions(domid=4)  # the dataclass has the same defaults


@pytest.mark.parametrize("argv", [("web",), ("--max-overhead", "75%", "web")])
def test_guest_before_or_after_options_is_accepted(argv: tuple[str, ...]) -> None:
    assert primary(*argv) == PrimaryOptions(guest="web")


def test_guest_given_twice_is_rejected() -> None:
    (error,) = errors_of("web", "--domid", "4")
    assert error.endswith("specify the guest only once")


def test_secondary_defaults() -> None:
    parsed = secondary()
    assert (parsed.control_port, parsed.bulk_port) == (10946, 10947)
    assert parsed.metrics == ListenAddress("127.0.0.1", 10949)
    assert parsed.peer_timeout == 1000 * MS
    assert parsed == SecondaryOptions()


def test_precedence_is_flag_environment_file_default(tmp_path: Path) -> None:
    file = tmp_path / "c.toml"
    file.write_text('[primary]\ndomid = 4\ninterval = "10ms"\nheartbeat = "11ms"\naudit-pages = 3\n')
    environ = {"CHECKPOINTD_INTERVAL": "20ms", "CHECKPOINTD_HEARTBEAT": "21ms"}
    parsed = primary("--config", str(file), "--interval", "30ms", environ=environ)
    assert parsed.interval == 30 * MS
    assert parsed.heartbeat == 21 * MS
    assert parsed.audit_pages == 3
    assert parsed.peer_timeout == 1000 * MS


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        ("", OutputDriven(0.75, 1000 * MS, 1000 * MS)),
        ("--max-overhead 150% --max-interval 50ms", OutputDriven(1.5, 50 * MS, 50 * MS, 50 * MS)),
        ("--ack-timeout 300ms", OutputDriven(0.75, 300 * MS, 300 * MS)),
        ("--mode colo", OutputDriven(0.75, 1000 * MS, 10_000 * MS)),
        ("--mode colo --interval 100ms", Fixed(100 * MS, 10_000 * MS)),
        ("--interval 2s --max-overhead 5%", Fixed(2000 * MS, 2000 * MS)),
    ],
)
def test_options_select_the_interval_policy(argv: str, expected: IntervalPolicy) -> None:
    parsed = primary("web", *argv.split())
    assert interval_policy(parsed) == expected
    assert interval_policy(parsed, buffers_output=False) == Fixed(expected.ns, expected.colo_ns)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (
            ["--mode", "colo", "--unsafe-output"],
            "--mode, --unsafe-output: --mode colo cannot compare output that is not buffered",
        ),
        (
            ["--mode", "colo", "--unsafe-disk"],
            "--mode, --unsafe-disk: with --mode colo, both VMs would write to a disk that is not replicated",
        ),
        (
            ["--mode", "colo", "--max-interval", "30s"],
            "--max-interval, --ack-timeout: --ack-timeout must be at least --max-interval. Increase it too",
        ),
        (
            ["--mode", "colo", "--max-interval", "1m", "--ack-timeout", "1m"],
            "--max-interval, --stall-timeout: --stall-timeout must be at least twice --max-interval. Increase it too",
        ),
        (["--max-interval", "11s"], "--max-interval, --mode: more than 10s requires --mode colo"),
        (
            ["--mode", "colo", "--max-interval", "1s", "--interval", "2s"],
            "--max-interval, --interval: --max-interval must not be less than --interval",
        ),
    ],
)
def test_conflicting_interval_options_are_rejected(words: list[str], expected: str) -> None:
    assert errors_of("--domid", "4", *words) == [expected]


@pytest.mark.parametrize("text", ["5", "0%", "6401%", "five%", "1e1%", "5 %"])
def test_invalid_percentage_is_rejected(text: str) -> None:
    (expected,) = errors_of("--domid", "4", "--max-overhead", text)
    assert expected.startswith("--max-overhead: ")


def test_empty_variable_is_unset() -> None:
    assert primary("--domid", "1", environ={"CHECKPOINTD_INTERVAL": ""}).interval is None


def test_variables_used_in_the_sources_are_all_known() -> None:
    sources = [path for top in ("checkpointd", "primary", "secondary", "tests") for path in (ROOT / top).rglob("*.py")]
    texts = [path.read_text(encoding="utf-8") for path in sources if path.name != Path(__file__).name]
    used = {name for text in texts for name in re.findall(r"\bCHECKPOINTD_[A-Z_]+[A-Z]\b", text)}
    assert {"CHECKPOINTD_FAULTS", "CHECKPOINTD_FENCE_HOST", "CHECKPOINTD_RUN_DIR"} <= used
    faults = options.OptionErrors()
    options._check_variables(dict.fromkeys(used, "x"), PrimaryOptions.names_of_all_roles(), faults)
    assert [line for line in faults.lines if "_H:" not in line] == []  # C include guards


def test_config_variable_selects_the_file(tmp_path: Path) -> None:
    file = tmp_path / "c.toml"
    file.write_text("[primary]\ndomid = 9\n")
    assert primary(environ={"CHECKPOINTD_CONFIG": str(file)}).domid == 9


def test_errors_from_all_sources_are_reported_together(tmp_path: Path) -> None:
    file = tmp_path / "c.toml"
    file.write_text(
        '# a comment with interval = "1s" in it\n'
        "[secondary]\n"
        'interval = "not parsed"\n'
        "[primary]\n"
        "interval = 100\n"
        'hart-beat = "1s"\n'
        '"audit-pages" = -1\n'
        'no-metrics = "yes"\n'
        "[primry]\n"
    )
    expected = errors_of(
        "--config",
        str(file),
        "--on-peer-loss",
        "pray",
        "--intreval=3",
        environ={
            "CHECKPOINTD_BUFFER_MEMORY": "32",
            "CHECKPOINTD_BUFFER_MEMORYY": "32MiB",
            "CHECKPOINTD_LISTEN": "other role",
        },
    )
    assert expected == [
        "--intreval=3: no such option; did you mean --interval?",
        "CHECKPOINTD_BUFFER_MEMORYY: no such option; did you mean CHECKPOINTD_BUFFER_MEMORY?",
        f"{file}:9: 'primry' is not one of the tables [primary], [secondary], [agent], [[fence]]",
        f"{file}:5: interval must be a string in quotes, not 100",
        f"{file}:6: no such option: hart-beat; did you mean heartbeat?",
        f"{file}:8: no-metrics must be true or false, not 'yes'",
        f"{file}:7: audit-pages: -1 is not between 0 and 1024",
        "CHECKPOINTD_BUFFER_MEMORY: '32' is not a size with its unit, such as 64KiB, 256MiB or 1GB",
        "--on-peer-loss: 'pray' is not one of block, fence",
        "GUEST, --domid, --uuid: no guest was specified. Give its name, domain ID or UUID",
    ]


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (b"[primary]\ninterval = \n", ":2: Invalid value"),
        (b"\xff", ": is not valid UTF-8"),
        (b"primary = 3\n", ":1: 'primary' is not one of the tables"),
        (b"[primary]\nconfig = 'x'\n", ":2: no such option: config"),
        (b"[primary]\nack_timeout = '1s'\n", ":2: no such option: ack_timeout; did you mean ack-t"),
        (b"[primary]\naudit-pages = true\n", ":2: audit-pages must be an integer, not True"),
    ],
)
def test_invalid_file_is_reported_with_its_line(tmp_path: Path, content: bytes, expected: str) -> None:
    file = tmp_path / "c.toml"
    file.write_bytes(content)
    faults = errors_of("--domid", "1", "--config", str(file))
    assert len(faults) == 1
    assert faults[0].startswith(f"{file}{expected}")


def test_missing_file_is_reported() -> None:
    assert errors_of("--domid", "1", "--config", "/nonexistent/c.toml") == [
        "/nonexistent/c.toml: cannot be read: No such file or directory"
    ]


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["--domid", "1", "--uuid", "0" * 8 + "-0000-0000-0000-" + "0" * 12], "--domid, --uuid: specify"),
        (["--domid", "1", "--peer-timeout", "149ms"], "--peer-timeout, --heartbeat: the timeout must cover"),
        (["--domid", "1", "--interval", "10s", "--ack-timeout", "9s"], "--ack-timeout, --inter"),
        (["--domid", "1", "--interval", "10s", "--stall-timeout", "9s"], "--stall-timeout, --interval"),
        (["--domid", "1", "--interval", "4ms"], "--interval: 4ms is not between 5ms and 10s"),
        (["--domid", "-1"], "--domid: -1 is not between 0 and 32751"),
        (["--domid", "1", "--uuid", "x"], "--uuid: 'x' is not a UUID"),
    ],
)
def test_conflicting_or_out_of_range_value_is_rejected(argv: list[str], expected: str) -> None:
    faults = errors_of(*argv)
    assert len(faults) == 1
    assert faults[0].startswith(expected)


def test_invalid_option_causes_no_conflict_error() -> None:
    """The default replaces an invalid value, and must not be reported as a conflict."""
    assert len(errors_of("--domid", "1", "--heartbeat", "x", "--peer-timeout", "100ms")) == 1


def test_advanced_option_is_accepted_as_flag_but_omitted_from_help() -> None:
    assert primary("--domid", "4", "--heartbeat", "40ms").heartbeat == 40 * MS
    parser = argparse.ArgumentParser()
    options.add_arguments(parser, PrimaryOptions)
    assert "--heartbeat" not in parser.format_help()


def test_example_configuration_equals_the_defaults(tmp_path: Path) -> None:
    """Lines with a default are uncommented. Values in capitals are only placeholders."""
    text = (ROOT / "deploy" / "checkpointd.toml").read_text(encoding="utf-8")
    file = tmp_path / "checkpointd.toml"
    file.write_text(re.sub(r"^#([a-z-]+ = (?!\"[A-Z]+\"$))", r"\1", text, flags=re.MULTILINE))
    assert file.read_text().count("\nlog-level = ") == 3
    places = ("--state-dir", "/s", "--run-dir", "/r")
    for load, more in ((primary, ("--domid", "4", *places)), (secondary, places)):
        assert replace(load(*more, "--config", str(file)), config=None) == load(*more)


def test_every_choice_is_accepted() -> None:
    for cls, load, needed in ((PrimaryOptions, primary, ("--domid", "4")), (SecondaryOptions, secondary, ())):
        for name, row in options.rows(cls).items():
            for choice in row.kind.metavar.split("|") if row.kind.metavar.islower() else ():
                more = {"fence": ("--fence-command", "off")}.get(choice, ())
                load(*needed, f"--{options.name_of(name)}={choice}", *more)


def test_secondary_conflicting_options_are_rejected() -> None:
    with pytest.raises(UsageError, match="the two ports must differ"):
        secondary("--control-port", "1", "--bulk-port", "1")


def test_switch_flag_can_override_environment_with_no() -> None:
    environ = {"CHECKPOINTD_UNSAFE_NO_FENCING": "yes"}
    assert secondary(environ=environ).unsafe == ["--unsafe-no-fencing"]
    assert secondary("--unsafe-no-fencing=no", environ=environ).unsafe == []
    assert secondary("--unsafe-no-fencing").unsafe_no_fencing is True


@pytest.mark.parametrize(
    ("text", "endpoint"),
    [
        ("localhost", SecondaryAddress("127.0.0.1", 10946, 10947)),
        ("::1,10.0.0.2,[::2]:1:2", SecondaryAddress("::1", 1, 2, ("10.0.0.2", "::2"))),
        ("192.0.2.1:1:2", SecondaryAddress("192.0.2.1", 1, 2)),
        ("[fe80::1]", SecondaryAddress("fe80::1", 10946, 10947)),
        ("[::1]:3:65535", SecondaryAddress("::1", 3, 65535)),
        ("fd77::2", SecondaryAddress("fd77::2", 10946, 10947)),
        ("fe80::1%eth0", SecondaryAddress("fe80::1%eth0", 10946, 10947)),
    ],
)
def test_secondary_address_round_trips(text: str, endpoint: SecondaryAddress) -> None:
    read = primary("--domid", "1", "--secondary", text).secondary
    assert read == endpoint
    assert primary("--domid", "1", "--secondary", str(read)).secondary == endpoint


@pytest.mark.parametrize(
    "text",
    [
        *("", ":", "fd77::2:10946:10947", "[::1", "h h"),
        *(f"192.0.2.1:{ports}" for ports in ("1", "1:2:3", "0:1", "1:65536", "1:x", "\u0661:2")),
    ],
)
def test_invalid_secondary_address_is_rejected(text: str) -> None:
    assert len(errors_of("--domid", "1", "--secondary", text)) == 1


def test_ipv6_address_with_port_requires_brackets() -> None:
    (fault,) = errors_of("--domid", "1", "--secondary", "fd77::2:10946:10947")
    assert "in brackets" in fault


@pytest.mark.parametrize("text", ["::1", "[::1]"])
def test_listen_address_accepts_brackets(text: str) -> None:
    assert secondary("--listen", text).listen == ("::1",)


def test_metrics_addresses() -> None:
    assert primary("--domid", "1", "--metrics", "[::]:0").metrics == ListenAddress("::", 0)
    assert errors_of("--domid", "1", "--metrics", "h") == ["--metrics: 'h' is not IP:PORT"]
    with pytest.raises(UsageError, match="'auto' is not a port"):
        secondary("--metrics", "h:auto")


def test_every_option_has_help_and_a_valid_default() -> None:
    for cls in (PrimaryOptions, SecondaryOptions):
        for name, row in options.rows(cls).items():
            assert row.help, name
            if row.default:
                row.kind.parse(row.default)


@given(st.text(max_size=40))
def test_value_parsers_raise_only_bad_value_error(text: str) -> None:
    for cls in (PrimaryOptions, SecondaryOptions):
        for row in options.rows(cls).values():
            with suppress(BadValueError):
                row.kind.parse(text)


def test_every_option_is_read_somewhere() -> None:
    sources = [path for top in ("checkpointd", "primary", "secondary") for path in (ROOT / top).rglob("*.py")]
    text = "".join(path.read_text(encoding="utf-8") for path in sources if path.name != "config.py")
    names = {name for cls in (PrimaryOptions, SecondaryOptions) for name in options.rows(cls)}
    assert {name for name in names if not re.search(rf"options\.(effective_)?{name}\b", text)} == set()


def test_default_ports_do_not_overlap() -> None:
    fixed = {config.CONTROL_PORT, config.BULK_PORT, config.SECONDARY_METRICS_PORT}
    assert len(fixed) == 3
    assert max(fixed) < config.PRIMARY_METRICS_BASE
    assert config.PRIMARY_METRICS_BASE + config.LAST_DOMID <= options.PORT_LIMIT


@pytest.mark.parametrize("text", ["::1,0::1", "10.0.0.2,", "0.0.0.0,10.0.0.2", "::1,::2,::3,::4,::5"])
def test_several_addresses_must_be_distinct_ip_addresses(text: str) -> None:
    with pytest.raises(UsageError, match="--listen"):
        secondary("--listen", text)
