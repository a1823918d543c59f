"""Daemon infrastructure: options, logging, metrics, health probes, status and the control socket."""
