"""Runs a whole installation on one machine, lets its guest fail over, and proves that nothing was lost.

scenario.py plays the demo. rig.py starts and kills the processes, ports.py gives them ports, and proof.py compares a
guest's memory with a replay of its inputs. The fault tests use these parts, too.
"""
