"""Ends a run when the members' validation losses stop improving, and keeps the model of the best round."""

ALWAYS_USED = ("live",)  # any member may request `stop_after`
OPTIONS = ()
