"""Defines and parses what a scientist asks for: a fit with its formula, or a plan of several fits."""
