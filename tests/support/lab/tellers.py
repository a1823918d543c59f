"""Clients of the database guest that commit transactions over persistent connections, and the check of the result."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import suppress

from checkpointd.util.closing import Closing
from tests.support.lab.guests import ADDRESS
from tests.support.lab.paths import LabError
from tests.support.lab.rig import FAILOVER_LIMIT
from tests.support.lab.switch import Wire

BOOKINGS = 3  # per teller, after each step
TELLERS = 3
PSQL = ("psql", f"--host={ADDRESS}", "--username=postgres", "--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1")
TABLES = f"""
CREATE EXTENSION amcheck;
CREATE TABLE booking (teller int, number int, PRIMARY KEY (teller, number));
CREATE TABLE account (teller int, number int, balance int, note text, PRIMARY KEY (teller, number));
INSERT INTO account SELECT teller, number, 0, repeat('-', 100)
    FROM generate_series(1, {TELLERS}) teller, generate_series(1, 200) number;
"""
# psql sends all four as one request.
BOOK = r"""BEGIN\; INSERT INTO booking VALUES ({teller}, {number})\;
UPDATE account SET balance = balance + 1 WHERE teller = {teller}\; COMMIT;
\warn {number}
"""
BOOKS = """
SELECT teller, count(*), max(booking.number), least, most
FROM booking JOIN (SELECT teller, min(balance) least, max(balance) most FROM account GROUP BY teller) a USING (teller)
GROUP BY teller, least, most ORDER BY teller
"""
# Its findings appear on the guest's console.
CHECK = "COPY (SELECT) TO PROGRAM '/usr/lib/postgresql/15/bin/pg_amcheck --heapallindexed --database=postgres >&2'"


class Teller(Closing):
    """Commits bookings in a loop over one persistent connection, and counts the confirmed ones."""

    def __init__(self, wire: Wire, teller: int) -> None:
        self.teller = teller
        self.confirmed = 0
        self._ended = ""  # psql's last output, if it was not a confirmation
        self._changed = threading.Condition()
        self._psql = wire.start(*PSQL)
        self._thread = threading.Thread(target=self._book, name=f"teller-{teller}", daemon=True)
        self._thread.start()

    def _book(self) -> None:
        while not self._ended:
            number = self.confirmed + 1
            output = self._ask(BOOK.format(teller=self.teller, number=number))
            with self._changed:
                if output == f"{number}\n":
                    self.confirmed = number
                else:
                    self._ended = output or "psql has exited"
                self._changed.notify_all()

    def _ask(self, sql: str) -> str:
        """Send SQL to psql, and return one line of output; "" if it has exited."""
        assert self._psql.stdin
        assert self._psql.stdout
        with suppress(BrokenPipeError):
            self._psql.stdin.write(sql)
            self._psql.stdin.flush()
        return self._psql.stdout.readline()

    def wait(self, count: int, limit: float) -> None:
        """Wait until `count` bookings are confirmed."""
        with self._changed:
            self._changed.wait_for(lambda: self._ended or self.confirmed >= count, limit)
            if self.confirmed < count:
                raise LabError(f"teller {self.teller} has {self.confirmed} bookings of {count}: {self._ended}")

    def close(self) -> None:
        self._psql.kill()
        self._thread.join()
        self._psql.communicate()


def check_books(wire: Wire, confirmed: Sequence[int]) -> None:
    """Check that each teller's bookings exist up to the last confirmed one or the one in flight, and that each has
    updated all accounts.
    """
    rows = wire.run(*PSQL, "--tuples-only", "--no-align", f"--command={BOOKS}").split()
    assert len(rows) == TELLERS, rows
    for row, least in zip(rows, confirmed, strict=True):
        _teller, *counts = map(int, row.split("|"))
        assert counts[0] in (least, least + 1), f"{least} were confirmed, and the database has {row}"
        assert len(set(counts)) == 1, f"partial transaction: {row}"


def kernel_log(wire: Wire) -> str:
    """Return the log in the memory of the guest's kernel. Unlike the console, it moves with the guest."""
    dump = "COPY (SELECT WHERE false) TO PROGRAM '/bin/busybox dmesg >/dev/shm/dmesg'"
    text = wire.run(*PSQL, "--tuples-only", "--no-align", "-c", dump, "-c", "SELECT pg_read_file('/dev/shm/dmesg')")
    assert text.strip(), "the kernel's log is empty"
    return text


def wait_commits(tellers: Sequence[Teller]) -> None:
    """Wait for further commits on each of the connections that the tellers have opened at their start."""
    for teller, count in [(teller, teller.confirmed) for teller in tellers]:
        teller.wait(count + BOOKINGS, FAILOVER_LIMIT)
