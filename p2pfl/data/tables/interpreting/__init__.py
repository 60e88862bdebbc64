"""Stage 2: gives each column its name, unit, type and role, and decides what happens to empty cells."""
