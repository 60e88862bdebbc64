"""Describes a network's limits, shares them between transfers, and measures them from a live run."""
