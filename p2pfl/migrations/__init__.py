"""Reads what earlier releases have stored, and hands current values to the rest of the package."""
