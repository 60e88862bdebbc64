"""Defines recipes (the training settings that all peers of a run agree on) and their TOML file format."""
