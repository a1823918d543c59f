"""Key files, loopback addresses, and the `keys` command."""

from __future__ import annotations

import argparse
import os
import resource
import stat
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
import zmq

from checkpointd.cli import keys as command
from checkpointd.cli.result import Result
from checkpointd.ha.store import OwnershipStore
from checkpointd.util.errors import KeyFileError
from checkpointd.wire import keys
from checkpointd.wire.keys import KeyStore, parse_public, read_public
from checkpointd.wire.sockets import is_loopback, raise_file_limit


@pytest.fixture
def store(tmp_path: Path) -> KeyStore:
    return KeyStore(tmp_path / "keys")


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def new_public() -> bytes:
    while (public := zmq.curve_keypair()[0])[:1] in b"-#":
        pass
    return public


def test_own_pair_is_generated_once_with_private_mode(store: KeyStore) -> None:
    before = os.umask(0)
    try:
        pair = store.own()
    finally:
        os.umask(before)
    assert zmq.curve_public(pair.secret) == pair.public
    assert mode(store.directory / "own.key") == 0o600
    assert mode(store.directory) == 0o700
    assert KeyStore(store.directory).own() == pair
    assert [path.name for path in store.directory.iterdir()] == ["own.key"]
    assert pair.secret.decode() not in repr(pair)


def test_own_concurrent_callers_get_same_pair(store: KeyStore) -> None:
    gate = threading.Barrier(8)
    found = []

    def make() -> None:
        gate.wait(20)
        found.append(KeyStore(store.directory).own())

    threads = [threading.Thread(target=make) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(found) == 8
    assert len(set(found)) == 1


def test_new_pair_never_starts_with_option_or_comment_character(
    store: KeyStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    good = (new_public(), b"s" * 40)
    pairs = iter([(b"-" + b"0" * 39, b"s" * 40), (b"#" + b"0" * 39, b"s" * 40), good])
    monkeypatch.setattr(zmq, "curve_keypair", lambda: next(pairs))
    assert keys._new_pair().public == good[0]


@pytest.mark.parametrize("bits", [0o640, 0o604, 0o660, 0o601])
def test_own_secret_accessible_to_others_is_refused(store: KeyStore, bits: int) -> None:
    store.own()
    (store.directory / "own.key").chmod(bits)
    with pytest.raises(KeyFileError, match=r"own\.key"):
        store.own()


def test_own_directory_writable_by_others_is_refused(store: KeyStore) -> None:
    store.directory.mkdir(parents=True)
    store.directory.chmod(0o770)
    with pytest.raises(KeyFileError, match="chmod 700"):
        store.own()


@pytest.mark.parametrize(
    "content",
    [
        "",
        "checkpointd key file 1\n",
        "another title\npublic {public}\nsecret {secret}\n",
        "checkpointd key file 1\npublic {public}\n",
        "checkpointd key file 1\nsecret {secret}\n",
        "checkpointd key file 1\npublic {secret}\nsecret {public}\n",
        "checkpointd key file 1\npublic {public}\npublic {public}\nsecret {secret}\n",
        "checkpointd key file 1\npublic {public}\nsecret short\n",
        "checkpointd key file 1\npublic {public}\nsecret {secret}\nmore\n",
        "checkpointd key file 1\npublic {public}\nsecret {secret}\n" + 5000 * "\n",
        "\u00e9",
    ],
)
def test_own_damaged_file_is_refused_and_kept(store: KeyStore, content: str) -> None:
    pair = store.own()
    path = store.directory / "own.key"
    text = content.format(public=pair.public.decode(), secret=pair.secret.decode())
    path.write_text(text)
    with pytest.raises(KeyFileError, match=r"own\.key"):
        store.own()
    assert path.read_text() == text


def test_own_symlink_fifo_or_directory_is_refused(store: KeyStore, tmp_path: Path) -> None:
    store.own()
    path = store.directory / "own.key"
    moved = tmp_path / "elsewhere.key"
    path.rename(moved)
    path.symlink_to(moved)
    with pytest.raises(KeyFileError, match=r"own\.key"):
        store.own()
    path.unlink()
    os.mkfifo(path, 0o600)
    with pytest.raises(KeyFileError, match="not a regular file"):
        store.own()
    path.unlink()
    path.mkdir()
    with pytest.raises(KeyFileError, match=r"own\.key"):
        store.own()


def test_peers_can_be_trusted_listed_and_removed(store: KeyStore) -> None:
    assert store.trusted() == {}
    first, second = new_public(), new_public()
    empty = store.stamp()
    store.trust("b-host", second)
    one = store.stamp()
    store.trust("a.host", first)
    assert store.trusted() == {"a.host": first, "b-host": second}
    assert len({empty, one, store.stamp()}) == 3
    store.trust("a.host", first)  # idempotent
    with pytest.raises(KeyFileError, match=r"keys remove a\.host"):
        store.trust("a.host", second)
    store.remove("b-host")
    assert store.trusted() == {"a.host": first}
    assert not store.remove("b-host")


@pytest.mark.parametrize("name", ["", "..", "a/b", ".hidden", "-x", "a b", 65 * "x", "a\n"])
def test_trust_invalid_name_is_refused(store: KeyStore, name: str) -> None:
    with pytest.raises(KeyFileError, match="not a valid peer name"):
        store.trust(name, new_public())


@pytest.mark.parametrize("key", ["", "short", "x" * 41, "'" * 40, "é" * 40, "#" * 40])
def test_trust_invalid_key_is_refused(store: KeyStore, key: str) -> None:
    with pytest.raises(KeyFileError):
        store.trust("peer", key.encode())
    assert store.trusted() == {}


def test_accepted_has_own_trusted_and_cluster_keys(store: KeyStore) -> None:
    manual, first, second = new_public(), new_public(), new_public()
    faults: list[KeyFileError] = []
    own = store.own().public
    assert store.accepted(faults.append) == {own}
    store.trust("beta", manual)
    stamp = store.stamp()
    store.set_cluster_keys({"beta": first, "gamma": second, "delta": manual})
    assert store.stamp() != stamp
    assert store.accepted(faults.append) == {own, manual, first, second}
    store.set_cluster_keys({"gamma": second})
    assert store.accepted(faults.append) == {own, manual, second}
    assert store.trusted() == {"beta": manual}
    assert faults == []


def test_set_cluster_keys_writes_only_changed_or_damaged_files(
    store: KeyStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts = {"beta": new_public()}
    store.set_cluster_keys(hosts)
    (store.directory / "cluster" / "beta.key").write_text("damaged")
    store.set_cluster_keys(hosts)
    assert hosts["beta"] in store.accepted(print)
    monkeypatch.setattr(keys, "_write_new", Mock(side_effect=KeyFileError("No space left on device")))
    store.set_cluster_keys(hosts)


def test_read_public_accepts_public_key_and_refuses_secret(store: KeyStore, tmp_path: Path) -> None:
    public = new_public()
    path = tmp_path / "peer"
    for text in (f"{public.decode()}\n", f"checkpointd key file 1\npublic {public.decode()}\n"):
        path.write_text(text)
        assert read_public(path) == public
    store.own()
    with pytest.raises(KeyFileError, match="never leave its host"):
        read_public(store.directory / "own.key")
    path.write_text("one\ntwo\n")
    with pytest.raises(KeyFileError, match="2 lines"):
        read_public(path)
    with pytest.raises(KeyFileError, match="Cannot read"):
        read_public(tmp_path / "absent")


def run(tmp_path: Path, *arguments: str) -> int:
    parser = argparse.ArgumentParser()
    command.add_arguments(parser)
    return command.run(
        parser.parse_args([*arguments, "--state-dir", str(tmp_path)], argparse.Namespace(result=Result()))
    )


def test_keys_command_shows_trusts_lists_and_removes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(tmp_path, "show", "--quiet") == 0
    shown = parse_public(capsys.readouterr().out)
    assert shown == KeyStore(tmp_path / "keys").own().public
    assert run(tmp_path, "show") == 0
    out = capsys.readouterr().out
    assert shown.decode() in out
    assert "keys trust NAME" in out

    assert run(tmp_path, "trust", "standby", shown.decode()) == 0
    file = tmp_path / "peer.key"
    file.write_text(new_public().decode())
    assert run(tmp_path, "trust", "other", str(file)) == 0
    capsys.readouterr()
    assert run(tmp_path, "list") == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines == [f"other    {file.read_text()}", f"standby  {shown.decode()}"]
    assert run(tmp_path, "remove", "other") == 0
    assert KeyStore(tmp_path / "keys").trusted() == {"standby": shown}
    with pytest.raises(KeyFileError, match="40 characters"):
        run(tmp_path, "trust", "third", str(tmp_path / "absent"))


@pytest.mark.parametrize(
    "damage",
    [
        lambda path: path.write_text(""),
        lambda path: path.write_text(path.read_text().partition("secret")[0]),
        lambda path: path.chmod(0o644),
        lambda path: (path.unlink(), os.mkfifo(path)),  # type: ignore[func-returns-value]  # two steps
    ],
)
def test_keys_renew_replaces_an_unusable_pair(tmp_path: Path, damage: Callable[[Path], object]) -> None:
    store, peer = KeyStore(tmp_path / "keys"), new_public()
    old = store.own()
    store.trust("peer", peer)
    damage(store.directory / "own.key")
    with pytest.raises(KeyFileError, match="`checkpointd keys renew`"):
        store.own()
    assert run(tmp_path, "renew") == 0
    assert (store.own() != old, store.trusted()) == (True, {"peer": peer})


def test_keys_renew_replaces_a_valid_pair_only_with_force(tmp_path: Path) -> None:
    store = KeyStore(tmp_path / "keys")
    old = store.own()
    with pytest.raises(KeyFileError, match="--force"):
        run(tmp_path, "renew")
    assert store.own() == old
    assert run(tmp_path, "renew", "--force") == 0
    assert store.own() != old


def test_damaged_key_of_a_peer_is_repaired_without_a_removal(store: KeyStore) -> None:
    store.trust("peer", key := new_public())
    (store.directory / "trusted/peer.key").write_text("")
    with pytest.raises(KeyFileError, match="`checkpointd keys trust peer KEY`"):
        store.trusted()
    assert store.trust("peer", key)
    assert store.trusted() == {"peer": key}


def test_keys_remove_needs_force_while_it_can_cause_a_failover(store: KeyStore, tmp_path: Path) -> None:
    store.trust("peer", new_public())
    uuid = "00000000-0000-0000-0000-000000000001"
    OwnershipStore(tmp_path).update(uuid, lambda old: replace(old, name="web", has_replica=True))
    with pytest.raises(KeyFileError, match="replica of web"):
        run(tmp_path, "remove", "peer")
    assert (run(tmp_path, "remove", "absent"), list(store.trusted())) == (0, ["peer"])
    assert (run(tmp_path, "remove", "peer", "--force"), store.trusted()) == (0, {})


def test_is_loopback_accepts_only_loopback_addresses() -> None:
    assert all(map(is_loopback, ("127.0.0.1", "127.9.9.9", "::1", "localhost")))
    assert not any(map(is_loopback, ("10.0.0.1", "0.0.0.0", "::", "example.org", "127.evil")))


def test_raise_file_limit_reaches_hard_limit() -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(512, before[1]), before[1]))
        assert raise_file_limit() == before[1]
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (before[1], before[1])
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_key_store_permissive_umask_creates_private_directories(tmp_path: Path) -> None:
    """With per-user groups the umask is 002, and the parent of one key directory is also the next one's."""
    before = os.umask(0o002)
    try:
        KeyStore(tmp_path / "state" / "keys").trust("beta", new_public())
        KeyStore(tmp_path / "state" / "keys").own()
    finally:
        os.umask(before)


def test_key_is_withdrawn_only_if_all_its_files_are_removed_or_replaced(store: KeyStore, tmp_path: Path) -> None:
    key = new_public()
    store.trust("peer", key)
    store.set_cluster_keys({"peer": key})
    assert not store.withdrawn()
    store.set_cluster_keys({})
    (store.directory / "trusted/peer.key").write_text("damaged")
    assert not store.withdrawn()
    store.directory.rename(tmp_path / "unmounted")
    assert not store.withdrawn()
    store.trust("peer", new_public())
    assert store.withdrawn() == {key}
    store.trust("again", key)
    assert not store.withdrawn()
