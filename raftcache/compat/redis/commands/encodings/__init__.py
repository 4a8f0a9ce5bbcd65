"""Redis's value encodings: ``bitfield``, ``floats``, ``geohash`` and ``hyperloglog``."""
