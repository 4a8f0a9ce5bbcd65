"""Properties of the container image, read from its Dockerfile."""

from tests.support.paths import ROOT

DOCKER = ROOT / "docker"


def image_environment() -> dict[str, str]:
    """Return the environment variables that the image sets."""
    text = (DOCKER / "Dockerfile").read_text().replace("\\\n", " ")
    last_stage = text[text.rindex("\nFROM ") :]
    lines = [line for line in last_stage.splitlines() if line.startswith("ENV ")]
    return dict(pair.split("=", 1) for line in lines for pair in line.split()[1:])
