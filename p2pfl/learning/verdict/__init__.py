"""Compares a jointly trained model with local-only training and with a trivial baseline."""
