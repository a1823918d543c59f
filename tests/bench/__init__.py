"""Benchmarks for developers. Run them with `deploy/bench`; docs/reports/performance.md has a recorded run.

A *scenario* measures checkpointd alternately with a *baseline*, such as memcpy, so that both have the same load on the
machine. The results are ratios with their spread; absolute times mean nothing on another machine.
"""
