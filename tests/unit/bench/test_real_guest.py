"""The results that the benchmark of a real guest derives from its trials."""

from __future__ import annotations

from dataclasses import replace

from tests.bench.real_guest.results import INSIDE, UNPROTECTED, Trial, differences, table

FREE = Trial(UNPROTECTED, INSIDE, 5.0, 4000, 0, 0.0, 0.0, dom0_share=0.1, guest_share=0.9)
PROTECTED = Trial("100 ms", INSIDE, 5.0, 1000, 50, 1.5, 0.015, dom0_share=0.4, guest_share=0.6)


def test_table_relates_each_method_to_the_unprotected_guest() -> None:
    assert table([FREE, PROTECTED]).splitlines()[2:] == [
        "| pgbench inside | unprotected | 0.0 | 800 | 100% | 5.0 |  |  |  | 10% | 90% |",
        "| pgbench inside | 100 ms | 10.0 | 200 | 25% | 20.0 | 30.0 | 15.0 | 40.0 | 40% | 60% |",
    ]


def test_differences_name_the_trial_that_differs_most() -> None:
    later = [replace(FREE, transactions=3960), replace(PROTECTED, transactions=900)]
    assert "rate: differs by at most 10.0% (100 ms, pgbench inside)" in differences([FREE, PROTECTED], later)
