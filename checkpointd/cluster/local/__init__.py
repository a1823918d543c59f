"""What the agent observes and does on its own host."""
