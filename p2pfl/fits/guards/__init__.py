"""Checks what fits reveal together, and chooses rows and categories on which they are safe."""
