"""Ends a run when the members' validation losses stop improving, and keeps the model of the best round."""

IS_ALWAYS_USED = True  # any member may request `stop_after`
OPTIONS = ()
