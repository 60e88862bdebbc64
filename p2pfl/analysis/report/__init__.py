"""Combines the plots and tables of an analysis into an HTML report."""
