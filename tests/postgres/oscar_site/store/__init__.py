"""An Oscar shop whose menu and product cards are cached. It contains no invalidation."""
