"""Keeps the last failure to protect a guest across retries and terms, for `status`. Pure; times are nanoseconds."""

from __future__ import annotations

from dataclasses import dataclass

from checkpointd.cluster.reports import DomainState, GuestReport
from checkpointd.daemon.failure import Failure
from checkpointd.util.problem import Problem


@dataclass(slots=True)
class Attempts:
    """Tracks the owner's failed attempts to protect one guest. It is only reported; no decision depends on it."""

    last_failure: Failure | None = None  # since the guest was last protected or booted
    _term: int = 0  # the adopted one; 0: this host does not run the guest as its owner
    _protected_term: int = 0  # a failure in it is a loss of protection, and no failed attempt
    _failed_term: int = 0
    _exit: Failure | None = None  # the last error exit of a primary that this host has reported

    @property
    def has_failed_in_term(self) -> bool:
        return self._failed_term == self._term

    def observe(self, local: GuestReport, now: int) -> None:
        """Update the state from this host's report of the guest. Records a new error exit of the primary, and clears
        the last failure once the guest is protected, or no longer runs here.
        """
        if local.engine_exit and local.engine_exit != self._exit:
            self._exit = local.engine_exit
            self.failed(self._exit.problem, now)  # before `_term` is set, so that an old exit is ignored
        stored = local.stored
        self._term = stored.record.term if stored and stored.is_owner and local.domain is not DomainState.ABSENT else 0
        if local.engine and local.engine.is_at_level:
            self._protected_term = local.engine.term
        if not self._is_attempting:
            self.last_failure = None

    def failed(self, problem: Problem, now: int) -> None:
        """Store `problem` as the reason why the last attempt to protect the guest has failed, if one is in progress."""
        if self._is_attempting:
            self.last_failure, self._failed_term = Failure(now, problem), self._term

    @property
    def _is_attempting(self) -> bool:
        return self._term not in (0, self._protected_term)
