"""Stage 3: divides the rows into training and test rows, and warns about what would inflate the test score."""
