"""Management commands, which Django finds by their file names."""
