"""Lets users' own loops tell each other how far they have trained, and reports who takes part in their run."""

ALWAYS_USED = ("live",)  # it acts only in a peer that `p2pfl.gossip` has started
OPTIONS = ()
