"""Records a command in this host's history: who ran it, its arguments without secrets, and its outcome."""

from __future__ import annotations

import argparse
import os
import pwd
import re
import socket
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from checkpointd.cli.result import Result
from checkpointd.daemon import history
from checkpointd.util import selector

HIDDEN: Final = "***"
MIN_SECRET_LENGTH: Final = 4  # characters; shorter arguments, such as -H, are not secret and occur everywhere
URL_CREDENTIALS: Final = re.compile(r"(?<=://)[^/\s]+(?=@)")  # USER:PASSWORD
_LOGIN_UID: Final = Path("/proc/self/loginuid")  # set by pam_loginuid(8), and kept by su


class CommandRecord:
    """Writes one command to this host's history: when it starts, so that it appears even if it is killed, and again
    when it ends.
    """

    def __init__(self, args: argparse.Namespace, words: Sequence[str]) -> None:
        self._state_dir: Path = args.state_dir
        self._result: Result = args.result
        shown, self._secrets = _redacted(args, words)
        self._command = history.Command(user=_user(), host=socket.gethostname(), arguments=shown)
        guest = str(getattr(args, "guest", None) or getattr(args, "uuid", None) or "")
        uuid = selector.as_uuid(guest) or ""
        self._event = history.StateChange("command", "" if uuid else guest, uuid, "", "started", "")
        # systemd runs `recover` and `drain --shutdown` whenever their unit stops, usually without any effect.
        self._is_stop_hook = "SERVICE_RESULT" in os.environ
        self._has_failed = False

    def start(self) -> None:
        if not self._is_stop_hook:
            self._write(replace(self._event, command=self._command))

    def finish(self, exit_code: int) -> None:
        result = self._result
        if self._is_stop_hook and not result.changed:
            return
        reason = str(result.error or "")
        spellings = (each for secret in self._secrets for each in _spellings(secret))
        for secret in sorted(spellings, key=len, reverse=True):
            reason = reason.replace(secret, HIDDEN)
        reason = URL_CREDENTIALS.sub(HIDDEN, reason)  # last, or a secret with a URL would no longer match
        command = replace(self._command, exit_code=exit_code, changed=result.changed, forwarded_to=result.forwarded_to)
        code = result.error.code if result.error else None
        self._write(replace(self._event, state="exited", reason=reason, code=code, command=command))

    def _write(self, event: history.StateChange) -> None:
        if not self._has_failed and (failure := history.add_command(self._state_dir, event)):
            self._has_failed = True
            self._result.warn(f"checkpointd: The history may omit this command: {failure}. Check {self._state_dir}.")


def _spellings(secret: str) -> tuple[str, ...]:
    """Return the forms in which an error message can contain a secret: unchanged, and as escaped by shlex.quote() and
    by repr(). Returns none for a secret below MIN_SECRET_LENGTH.
    """
    return (secret, secret.replace("'", "'\"'\"'"), repr(secret)[1:-1]) if len(secret) >= MIN_SECRET_LENGTH else ()


def _user() -> str:
    """Return the name of the person who runs this process, also after sudo or su."""
    if (name := os.environ.get("SUDO_USER")) and name != "root":
        return name
    with suppress(OSError, KeyError, ValueError):  # a service has no login
        return pwd.getpwuid(int(_LOGIN_UID.read_text("ascii"))).pw_name
    with suppress(KeyError):
        return pwd.getpwuid(os.getuid()).pw_name
    return str(os.getuid())


def _redacted(args: argparse.Namespace, words: Sequence[str]) -> tuple[tuple[str, ...], list[str]]:
    """Return a command line without the values of its secret arguments, and those values."""
    actions = [action for action in args.declaration.actions if action.dest in args.declaration.secret]
    flags = {flag for action in actions for flag in action.option_strings}
    listed = [word for each in actions if isinstance(value := getattr(args, each.dest), list) for word in value]
    shown, secrets = list(words), []
    for index, word in reversed(list(enumerate(words))):  # a program comes last, and may repeat the guest's name
        flag, equals, text = word.partition("=")
        if word in listed or (index and words[index - 1] in flags):
            with suppress(ValueError):
                listed.remove(word)
            shown[index] = HIDDEN
            secrets.append(word)
        elif equals and flag in flags:
            shown[index] = f"{flag}={HIDDEN}"
            secrets.append(text)
    return tuple(URL_CREDENTIALS.sub(HIDDEN, word) for word in shown), secrets
