"""Component fuzzers: random operations on one component, with tiny limits and no cluster."""
