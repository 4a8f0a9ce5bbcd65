"""Substitutes built from Debian packages, for hosts that cannot reach an image registry.

The base image is built with mmdebstrap, which is twice as fast as debootstrap. Docker Compose is
extracted from the package of a newer Debian release. Both use the host's configured Debian mirror.
The image's Python comes from conda-forge.
"""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.support.programs import PYTHON_VERSION, apt_lock, install_python, program
lazy from tests.support.deploy.docker_engine import DockerEngine

BASE_RELEASE = "bookworm"
COMPOSE_RELEASE = "trixie"
"""The first Debian release with Compose v2. Version 1 does not support the top-level ``name``
key.
"""
BOOTSTRAP_TIMEOUT_S = 900.0
"""Time limit for building the base image, which can take over 4 minutes on a busy host."""
_PACKAGES = "ca-certificates,gcc,libc6-dev"
"""Packages of the base image. They include a compiler, because the build container may not be able
to reach a mirror.
"""
_PYTHON = Path("/opt/python")
_KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
_CERTIFICATES = "etc/ssl/certs/ca-certificates.crt"


def base_image(engine: DockerEngine, name: str, cache: Path) -> None:
    """Import a base image with Python, building its archive first unless ``cache`` has it.

    The image includes the host's CA certificates, because the package index may use a private CA.
    """
    archive = cache / f"{BASE_RELEASE}-python{PYTHON_VERSION}.tar"
    if not archive.exists():
        temporary = archive.with_suffix(".new")
        with tempfile.TemporaryDirectory(prefix="raftcache-python-") as scratch:
            python = Path(scratch, _PYTHON.name)
            install_python(python, used_at=_PYTHON)
            _bootstrap(temporary, python)
        temporary.rename(archive)
    engine.docker("import", str(archive), name)


def _bootstrap(archive: Path, python: Path) -> None:
    mmdebstrap = program("mmdebstrap", "mmdebstrap")
    command = [mmdebstrap, "--variant=minbase", f"--include={_PACKAGES}"]
    command += [
        f"--customize-hook=copy-in {python} {_PYTHON.parent}",
        f'--customize-hook=ln -s {_PYTHON}/bin/python3 "$1/usr/local/bin"',
    ]
    if Path("/", _CERTIFICATES).exists():
        config = f"[global]\\ncert = /{_CERTIFICATES}\\n"
        command += [
            f"--customize-hook=upload /{_CERTIFICATES} /{_CERTIFICATES}",
            f"--customize-hook=printf '{config}' > \"$1/etc/pip.conf\"",
        ]
    command += ["--format=tar", BASE_RELEASE, str(archive), _mirror()]
    _run(*command, timeout_s=BOOTSTRAP_TIMEOUT_S)


def compose_plugin(directory: Path, cache: Path) -> None:
    """Copy the Compose plugin into ``directory`` without installing anything on the host."""
    cached = cache / "docker-compose"
    if not cached.exists():
        if shutil.which("apt-get") is None or not _KEYRING.exists():
            pytest.skip(
                "docker compose is not installed, and downloading it requires apt-get and the"
                " Debian keyring"
            )
        try:
            _fetch_compose(cached.with_suffix(".new"))
        except subprocess.CalledProcessError as error:
            pytest.skip(f"cannot download docker compose: {error.stderr.strip()[-300:]}")
        cached.with_suffix(".new").rename(cached)
    shutil.copy(cached, directory / cached.name)


def _fetch_compose(plugin: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="raftcache-compose-") as name:
        scratch = Path(name)
        sources = scratch / "sources.list"
        sources.write_text(f"deb [signed-by={_KEYRING}] {_mirror()} {COMPOSE_RELEASE} main\n")
        for each in ("lists/partial", "cache/archives/partial", "unpacked"):
            (scratch / each).mkdir(parents=True)
        options = {
            "Dir::Etc::SourceList": sources,
            "Dir::Etc::SourceParts": "/dev/null",
            "Dir::State::Lists": scratch / "lists",
            "Dir::Cache": scratch / "cache",
            "APT::Sandbox::User": "root",
        }
        apt = ["apt-get", "-qq", *(f"-o{key}={value}" for key, value in options.items())]
        _run(*apt, "update", cwd=scratch)
        _run(*apt, "download", "docker-compose", cwd=scratch)
        (package,) = scratch.glob("docker-compose_*.deb")
        _run("dpkg", "-x", str(package), str(scratch / "unpacked"))
        (found,) = (scratch / "unpacked").rglob("cli-plugins/docker-compose")
        shutil.copy(found, plugin)


def _mirror() -> str:
    """Return the URL of the host's Debian mirror."""
    mirrors = _mirrors()
    if not mirrors:
        # apt knows the origin of an index only after downloading it.
        with apt_lock():
            _run("apt-get", "-qq", "update")
        mirrors = _mirrors()
    if not mirrors:
        pytest.skip("no Debian mirror is configured (apt-get indextargets lists none)")
    return mirrors[0]


def _mirrors() -> list[str]:
    command = ["apt-get", "indextargets", "--format", "$(ORIGIN) $(LABEL) $(REPO_URI)"]
    listed = subprocess.run(command, capture_output=True, text=True, check=False)
    found = (line.split() for line in listed.stdout.splitlines())
    return [line[2] for line in found if line[:2] == ["Debian", "Debian"]]


def _run(*command: str, cwd: Path | None = None, timeout_s: float = 120) -> None:
    subprocess.run(
        command,
        cwd=cwd,
        env=os.environ | {"DEBIAN_FRONTEND": "noninteractive"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=True,
    )
