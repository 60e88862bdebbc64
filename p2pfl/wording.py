"""Gives a phrase of a message a second wording for `p2pfl.gossip`, which has no flags, checkpoints or model files.

Messages remain plain strings, because they are nested, stored and sent. As with gettext, a phrase is therefore its own
key in a catalog. Both wordings are written in one place, so no other code depends on either.

The warnings of `Peer` use the same wording for phrases with a flag, unless `worded_for_peer` gives another.
"""

from p2pfl.printable import without_period

_LOOP_WORDINGS: dict[str, str] = {}
_PEER_WORDINGS: dict[str, str] = {}


def worded(phrase: str, *, in_loop: str) -> str:
    """Return `phrase` unchanged, and record what a loop shows instead.

    The phrase must mean the same in every message, so it cannot be a flag that also occurs in a shell command. It must
    not contain text from another peer, because the catalog never shrinks.
    """
    if phrase.endswith("."):  # an enclosing message may drop the period
        _LOOP_WORDINGS[without_period(phrase)] = without_period(in_loop)
    else:
        _LOOP_WORDINGS[phrase] = in_loop
    return phrase


def worded_for_peer(phrase: str, *, in_peer: str) -> str:
    """Like `worded`, for a warning of `Peer` that no loop shows."""
    _PEER_WORDINGS[without_period(phrase)] = without_period(in_peer)
    return phrase


def for_peer(message: str) -> str:
    """Return a warning with the keywords of `Peer` instead of flags."""
    with_flags = {phrase: wording for phrase, wording in _LOOP_WORDINGS.copy().items() if "--" in phrase}
    return _reword(message, with_flags | _PEER_WORDINGS)


def for_loop(message: str) -> str:
    """Return a message with the loop's wording of each phrase that came from `worded`."""
    return _reword(message, _LOOP_WORDINGS.copy())  # other threads add phrases


def _reword(message: str, wordings: dict[str, str]) -> str:
    for phrase in sorted(wordings, key=len, reverse=True):  # a phrase may contain a shorter one
        message = message.replace(phrase, wordings[phrase])
    return message
