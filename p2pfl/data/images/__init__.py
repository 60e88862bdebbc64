"""Finds, decodes and loads images."""
