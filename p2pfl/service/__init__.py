"""Runs a `p2pfl` command as a systemd or launchd service."""
