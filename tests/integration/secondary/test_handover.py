"""The reply to a HANDOVER of a secondary that has only the guest's record."""

from __future__ import annotations

import errno
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock, patch

from checkpointd.ha.ownership import Copy
from checkpointd.wire.frames import Header, Kind
from checkpointd.wire.messages import Handover, HandoverOutcome
from tests.support.rigs.secondary import INFO, lab_in


def test_handover_is_declined_only_from_a_synced_record(tmp_path: Path) -> None:
    """An earlier process has relinquished the guest. Until that is synced, a power failure restores the promotion."""
    with lab_in(tmp_path) as lab, patch.object(lab.secondary.service._server, "send") as send:
        service, header = lab.secondary.service, Header(Kind.HANDOVER, 7, 1, 5)
        service._records.update(INFO.uuid, lambda old: replace(old, term=2, copy=Copy.STALE))
        with patch("checkpointd.ha.store.fsync_directory", side_effect=OSError(errno.EIO, "Input/output error")):
            service._on_handover(Mock(), header, Handover(1, INFO.uuid))
        service._on_handover(Mock(), header, Handover(1, INFO.uuid))
    outcomes = [call.args[1].outcome for call in send.call_args_list]
    assert outcomes == [HandoverOutcome.PENDING, HandoverOutcome.DECLINED]
