"""Simulates distributed averaging of one number per peer, without any model or training."""
