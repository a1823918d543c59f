from __future__ import annotations

import inspect
import re

import pytest

from checkpointd.cli.main import exit_codes
from checkpointd.daemon import dispatch
from checkpointd.ha import requests
from checkpointd.util import errors
from tests.support import ROOT

CLASSES = [
    kind for kind in vars(errors).values() if inspect.isclass(kind) and issubclass(kind, errors.CheckpointdError)
]


def test_exit_codes_are_unique_and_are_those_of_the_scripting_guide() -> None:
    cells = re.findall(r"^\| ([\d, ]+) \|", (ROOT / "docs/guide/scripting.md").read_text(), re.MULTILINE)
    documented = sorted(map(int, ",".join(cells).split(",")))
    defined = sorted(kind.exit_code for kind in CLASSES if "exit_code" in vars(kind))
    assert documented == [0, *defined] == list(exit_codes())


def test_meaning_of_each_exit_code_is_one_line() -> None:
    assert [text for text in exit_codes().values() if not re.fullmatch(r".+\.", text)] == []


@pytest.mark.parametrize("kind", CLASSES)
def test_error_in_a_reply_keeps_its_class(kind: type[errors.CheckpointdError]) -> None:
    with pytest.raises(kind, match="Text") as raised:
        dispatch.decode_reply(requests.Resize(), dispatch.encode_error(kind("Text.")))
    assert raised.type is kind
