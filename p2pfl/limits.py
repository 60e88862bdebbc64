"""Defines the limits that both a package and the help of a command need, so that the help loads no heavy module.

Any other limit is defined beside the code that enforces it.
"""

MAX_MEMBERS = 4096  # of a live network

DEFAULT_MAX_WAIT_S = 600.0  # for the other members in one round
DEFAULT_QUORUM_WAIT_S = 600.0  # for a majority, in a run with a common model
OPTIONAL_QUORUM_WAIT_S = 60.0  # the same if the common model is only the default

MAX_MEAN_NUMBERS = 7500  # in one call of `LoopPeer.mean`; with 16 bytes for each masked number, they fill one notice

DEFAULT_INVITATION_MINUTES = 10
MAX_INVITATION_MINUTES = 60  # a longer lifetime gives others on the LAN more time to find a written-down code

MIN_ROWS = 10  # the fewest rows that a result or a disclosed name may describe, so that individuals stay hidden
MAX_HISTOGRAM_BINS = 200  # of a released histogram, each of whose edges is compared with all earlier ones
MIN_OWNERS = 3  # of a total; with two owners, each could derive the other's values from it
