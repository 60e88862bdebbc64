"""Gives the loops of a run epochs of one length, whatever the size of their data."""
