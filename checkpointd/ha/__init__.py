"""Makes sure that only one side runs a guest: by terms on stable storage, and by fencing."""
