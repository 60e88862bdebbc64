"""Identifies the inputs of a run by their content, for the cache of a sweep and for the analysis."""
