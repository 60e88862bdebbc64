"""Implements `sweep`, and its runs on standby machines. `p2pfl.simulation.sweeps` plans a sweep and simulates it."""
