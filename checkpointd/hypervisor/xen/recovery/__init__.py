"""Recovers a Xen guest after its engine has died, and notifies the secondary."""
