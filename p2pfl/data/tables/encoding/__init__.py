"""Stage 4: turns cells into model inputs. Training, `predict` and `evaluate` share one function for that."""
