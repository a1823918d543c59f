"""Has the replica's thread prepare frames for the commit while the rest of their part still arrives."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.secondary.guest.jobs import Jobs

# Frames that the thread has at a time. With one, it would wait after each for the acceptor's thread, which is busy with
# the next frames. With all of them, frames of a part that was thrown away would stay in memory for as long as the
# thread is busy with something else (invariant 6).
AT_ONCE = 4


class Prefetch:
    """Hands one session's frames to the replica's thread, a few at a time. Used by the acceptor's thread."""

    def __init__(
        self, jobs: Jobs, work: Callable[[int, Any], None], next_frame: Callable[[], tuple[int, Any] | None]
    ) -> None:
        """`work` is called on the thread of `jobs` with epoch and content of each frame that `next_frame` gives."""
        self._jobs = jobs
        self._work = work
        self._next_frame = next_frame
        self._out = 0  # frames that the thread has

    def go_on(self) -> None:
        """Hand frames to the thread until it has enough. To be called after each frame that arrives."""
        while self._out < AT_ONCE and (frame := self._next_frame()):
            self._give_out(*frame)

    def _give_out(self, epoch: int, content: Any) -> None:
        def then(_: None) -> None:
            self._out -= 1
            self.go_on()

        self._out += 1
        self._jobs.do(lambda: self._work(epoch, content), then)
