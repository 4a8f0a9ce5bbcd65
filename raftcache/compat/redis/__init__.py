"""Everything that interprets a Redis command."""
