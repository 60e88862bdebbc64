"""Weights the sites of a run by their rows, and by what the model still has to learn from them."""
