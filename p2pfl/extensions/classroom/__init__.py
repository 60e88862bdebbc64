"""Held runs, dealt partitions and shared scores."""
