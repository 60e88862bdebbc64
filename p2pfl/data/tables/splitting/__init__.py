"""Stage 3: divides the rows into training and test rows, so that the test score holds for new data."""
