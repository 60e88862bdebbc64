"""Contains the optional features of a peer, one in each folder. See docs/implementers/extensions.md."""
