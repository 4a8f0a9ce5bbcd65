"""Redis's encodings of bit fields, floats, coordinates and HyperLogLogs."""
