"""Preloads Opacus for the fork server, whose children would otherwise inherit its handler on the root logger."""

from importlib import import_module

from p2pfl.errors import quiet_import

with quiet_import():
    import_module("opacus")
