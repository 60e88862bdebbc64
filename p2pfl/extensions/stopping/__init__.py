"""Stopping on convergence, with the best round's model as the result."""
