"""Code that several tests share."""

from pathlib import Path

from tests.support.harness import timeouts

ROOT = Path(__file__).parents[2]  # of the checkout
DATA = Path(__file__).with_name("data")
DISK_JOURNAL = 16 << 20  # bytes, for secondaries under test: the default preallocates 512 MiB for each guest

timeouts.apply()  # here, because the fork server and the fake programs import this package before the product
