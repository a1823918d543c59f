"""checkpointd keeps a virtual machine running when its host fails, by continuous checkpointing to a second host.

See docs/design/overview.md for the components, and docs/design/invariants.md for their guarantees.
"""

from __future__ import annotations

__version__ = "0.4.0"
