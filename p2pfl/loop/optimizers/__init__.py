"""Counts the optimizer steps of a loop, and keeps optimizer state consistent with the averaged weights."""
