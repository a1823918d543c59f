"""The reconciler's rules. Each is a pure function of a Situation, and returns an action, a Wait, or None if it has
nothing to do. reconciler.RULES lists the rules of each phase.
"""
