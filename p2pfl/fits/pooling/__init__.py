"""Evaluates the columns of one owner's rows, and combines them with those of the other owners by secure sums."""
