"""A fence for a peer process on the same host. It stops nothing, and succeeds only once that process has exited."""

from __future__ import annotations

from checkpointd.ha.fencing.base import Fence, FenceResult, HostProbe
from checkpointd.util.proc import HostIdentity, ProcessWatch


class ProcessFence(ProcessWatch, Fence):
    """The primary's fence for its secondary. The exit of the process is sufficient proof, because a secondary promotes
    only a replica that the same process has acknowledged.
    """

    def __init__(self, identity: HostIdentity) -> None:
        super().__init__(identity)
        self._name = f"process {identity.pid}"

    def probe(self, timeout: float) -> HostProbe:
        gone = self.gone(0)
        return HostProbe(None if gone is None else not gone, None, self._name)

    def fence(self, timeout: float) -> FenceResult:
        match self.gone(timeout):
            case True:
                return FenceResult(True, f"{self._name} has exited")
            case False:
                return FenceResult(False, f"{self._name} is unresponsive but has not exited")
            case None:
                return FenceResult(False, f"{self._name} is on another host or in another container")
