"""Tells which rows the statistics of a published table cover. Earlier releases gave a table's rows no ID."""


def answers_cover_all_rows(rows_id: str) -> bool:
    """Return whether a table's answers cover all rows. Without an ID, they keep to the rows that training uses.

    Such a table is identified by its `source_id`, and gets an ID with its next update.
    """
    return bool(rows_id)
