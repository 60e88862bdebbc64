"""Lets the loops of a run agree on the mean of a value over their sites. See `LoopPeer.mean`."""
