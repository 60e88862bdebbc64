"""Loads tables. `loading` runs the stages `parsing`, `interpreting`, `splitting` and `encoding`, in this order."""
