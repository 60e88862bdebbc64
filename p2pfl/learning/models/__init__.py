"""Builds models by name and loads saved models."""
