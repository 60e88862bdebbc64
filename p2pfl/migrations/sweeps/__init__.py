"""Adopts the finished runs of sweeps that earlier releases have stored."""
