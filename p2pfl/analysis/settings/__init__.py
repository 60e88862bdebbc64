"""Finds the settings in which the runs of a study differ, and names them for the reader."""
