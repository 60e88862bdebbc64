"""Weights the sites of a run by their shares of each class's rows."""
