"""Defines what users declare about a table, and the encoding that model files store. All later stages read these."""
