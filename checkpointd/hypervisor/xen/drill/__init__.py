"""The copy of a Xen guest that a failover drill runs (docs/design/xen.md, "Drills")."""
