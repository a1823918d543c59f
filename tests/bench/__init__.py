"""Benchmarks for developers. Run them with `deploy/bench`; docs/reports/performance.md has a recorded run."""
