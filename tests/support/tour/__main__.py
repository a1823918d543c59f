"""`deploy/lab tour`."""

import signal
import sys

from tests.support.lab.paths import LabError
from tests.support.tour.runner import main

for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
    signal.signal(number, signal.default_int_handler)
try:
    sys.exit(main())
except LabError as error:
    sys.exit(f"deploy/lab tour: {error}")
except KeyboardInterrupt:
    sys.exit("deploy/lab tour: interrupted. Repeat the command to continue.")
