"""Finds out whether protection would begin and a failover would work: gather.py collects facts, local_checks.py
judges.
"""
