"""Connects a loop to its run, over the network or through rank 0 of a site with several processes."""
