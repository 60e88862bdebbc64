"""Implements the parts of the reference training and evaluation step, which behaves like a plain PyTorch loop."""
