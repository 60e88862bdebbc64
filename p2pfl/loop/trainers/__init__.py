"""Adapts the validation, checkpoints and weight averaging of trainers to the shared model."""
