"""Lets optional features take part in the protocol of a peer."""
