"""Contains the optional features of a peer, one in each folder. The architecture page shows how to write one."""
