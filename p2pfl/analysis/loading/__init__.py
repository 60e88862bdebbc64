"""Finds run folders, loads them, and reconstructs how their peers averaged and communicated."""
