"""Reaches peers by dialing them, by call back, or through a forwarding member."""
