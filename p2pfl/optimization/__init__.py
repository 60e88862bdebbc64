"""Defines the losses, optimizers, learning rate schedules and the rule for stopping early."""
