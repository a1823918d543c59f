"""How the suite runs: tiers, skips, clocks, timeouts, waits and sanitizers."""
