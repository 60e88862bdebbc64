"""Turns a user's own training loop into a peer."""
