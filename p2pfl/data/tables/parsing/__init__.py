"""Stage 1: turns a file into typed cells. `decoding` yields text, `rows` splits it, and `files` infers the types."""
