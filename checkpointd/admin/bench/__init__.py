"""Benchmarks that measure what protection costs a guest of this host (`checkpointd bench`).

A *scenario* measures checkpointd alternately with a *baseline*, such as memcpy or `xl remus`, so that both see the same
load on the machine. The results are ratios with their spread; absolute times mean nothing on another machine. The
benchmarks for developers are in tests/bench, and use the same runner.
"""
