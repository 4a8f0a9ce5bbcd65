"""Hatchling build hook that collects the files of ``raftcache-client``."""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class ClientFiles(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        project = Path(self.root)
        in_sdist = (project / "PKG-INFO").exists()
        root = project if in_sdist else project.parents[1]
        included = build_data["force_include"]
        for pattern in self.config["files"]:
            for path in root.glob(pattern):
                included[str(path)] = str(path.relative_to(root))
        if self.target_name == "sdist":
            included[__file__] = self.config["path"]
            included[str(root / "LICENSE")] = "LICENSE"
        elif not in_sdist:  # Hatchling finds a license in the project directory itself
            build_data["extra_metadata"][str(root / "LICENSE")] = "LICENSE"
