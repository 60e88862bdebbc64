"""Computes regressions, survival curves and baseline tables."""
