"""Makes a small run with a common model wait for every member that is making progress."""

ALWAYS_USED = ("live",)  # any member may request `common_model`
OPTIONS = ()
