"""The parts with which the trainers use a GPU: its samples, lanes, module copies and loss scales."""
