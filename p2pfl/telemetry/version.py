"""Provides the installed p2pfl version for run files and other peers, without importing PyTorch."""

import importlib.metadata


def installed_version() -> str:
    """Return the installed p2pfl version, such as "1.2.3", or an empty string if the package is not installed."""
    try:
        return importlib.metadata.version("p2pfl")
    except importlib.metadata.PackageNotFoundError:
        return ""
