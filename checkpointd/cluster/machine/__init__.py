"""The pure state machine that decides the agent's actions: the reconciler, and the policies that it uses."""
