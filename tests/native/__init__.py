"""The parts in C, beside the Python that says what they do."""
