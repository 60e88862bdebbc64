"""Lets a machine stand by for the runs of a sweep on the LAN. `p2pfl.sweeps` is the side that submits them."""
