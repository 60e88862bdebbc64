"""Records how much each member took part in a run, and warns about members that fell well short."""

ALWAYS_USED = ("live",)
OPTIONS = ()
