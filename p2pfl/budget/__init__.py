"""Keeps the privacy budget of each dataset, and checks and logs whatever is derived from its data and sent out."""
