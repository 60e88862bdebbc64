"""Reads the plan of a study from a file, and presents its results."""
