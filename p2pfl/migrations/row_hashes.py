"""Interprets the stored row hashes of earlier formats. Format 0 has no row counts, and format 1 no samples or texts."""

_FIRST_FORMAT_WITH_TEXTS = 2


def may_be_encoded_texts(form: int, stamp: tuple[int, ...]) -> bool:
    """Return whether stored hashes may be those of encoded texts, which only another dataset's samples can match.

    Args:
        stamp: The stored modification stamp, which samples do not have.
    """
    return form < _FIRST_FORMAT_WITH_TEXTS and not stamp
