"""Entry point for ``python -m raftcache``."""

import sys
from importlib.util import find_spec

if __name__ == "__main__":
    if find_spec("raftcache.cli") is None:
        sys.exit(
            "raftcache: only the client is installed. The command line and raftcache.testing are"
            " part of the server. To install it, run `pip install .` in a checkout."
        )

    from raftcache.cli import main

    main()
