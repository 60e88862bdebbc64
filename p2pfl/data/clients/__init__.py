"""Turns the clients that a researcher defines into one dataset with a partition per client."""
