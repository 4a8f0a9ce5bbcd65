"""Installation without root, with pip and uv, from a checkout, a Git URL and a wheel."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import pytest

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.deploy.checkout import copy_checkout
from tests.support.paths import ROOT
from tests.support.programs import install_python

pytestmark = pytest.mark.e2e

NOBODY = 65534
INSTALLERS = ["pip", "uv pip"]
DEMO = "raftcache demo --nodes 1 --port 0 --run 'raftcache set key hello && raftcache get key'"
USER_TESTS = """
def test_unrelated(): pass
def test_with_cluster(raftcache_client): raftcache_client.set("key", "value")
"""


class User:
    """An unprivileged user with a Git checkout and an active virtual environment."""

    def __init__(self, home: Path, python: Path) -> None:
        self.home = home
        self.checkout = copy_checkout(home / "raftcache")
        self._id = NOBODY if os.geteuid() == 0 else None
        shutil.copy(Path(sys.executable).with_name("uv"), home)
        if self._id:
            subprocess.run(["chown", "-R", f"{self._id}:{self._id}", home], check=True)
        self.run("git init && git add . && git -c user.name=a -c user.email=a@b commit -m first")
        self.run(f"{shlex.quote(str(python))} -m venv ~/venv")

    def run(self, line: str, *, fails: bool = False, **variables: str) -> str:
        """Run a shell command in the checkout, and return its output."""
        inherited = {k: v for k, v in os.environ.items() if not k.startswith(("PYTHON", "XDG_"))}
        variables |= {
            "HOME": str(self.home),
            "PATH": f"{self.home}/venv/bin:{self.home}:{os.defpath}",
            "VIRTUAL_ENV": f"{self.home}/venv",
            "PIP_CONSTRAINT": f"{self.checkout}/constraints.txt",
            "UV_CONSTRAINT": f"{self.checkout}/constraints.txt",
        }
        result = subprocess.run(
            line,
            shell=True,
            cwd=self.checkout,
            env=inherited | variables,
            user=self._id,
            group=self._id,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=600,
        )
        assert bool(result.returncode) == fails, result.stdout
        return result.stdout

    def follow_advice(self, installer: str, problem: str) -> None:
        """Require that the demo reports ``problem``, and works after the command that it prints."""
        if installer == "uv pip":
            self.run("uv pip uninstall pip")  # as in an environment that uv created
        message = self.run(DEMO, fails=True)
        assert problem in message and "Traceback" not in message
        (command,) = re.findall(r"^ +(.*pip install .*)$", message, re.MULTILINE)
        self.run(command)
        assert "hello" in self.run(DEMO)

    def run_tests(self, *, fails: bool) -> str:
        """Run ``USER_TESTS`` in a process that has already imported raftcache."""
        (self.home / "test_user.py").write_text(USER_TESTS)
        code = "import raftcache, pytest; exit(pytest.main())"
        return self.run(f"cd && python -c '{code}' -W error --basetemp t test_user.py", fails=fails)


@pytest.fixture(scope="module")
def python() -> Iterator[Path]:
    """An interpreter that ``User`` can run. Root's may be in a private directory."""
    if os.geteuid() != 0:
        yield Path(sys.executable)
        return
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        install_python(Path(directory, "python"))
        yield Path(directory, "python/bin/python3")


@pytest.fixture
def user(python: Path) -> Iterator[User]:
    with tempfile.TemporaryDirectory() as home:  # other users cannot enter tmp_path
        yield User(Path(home), python)


def test_client_works_without_compiler(user: User, monkeypatch: pytest.MonkeyPatch) -> None:
    user.run("chmod -R a-w . && pip install .", CC="no-such-cc")
    packages = [*map(str, user.home.glob("venv/lib/*/site-packages"))]
    installed = {each.name for each in metadata.distributions(path=packages)}
    assert len(installed - {"pip", "setuptools", "raftcache"}) == 4
    assert "only the client" in user.run("python -m jepsen_like sim", fails=True)

    user.run("uv pip install django pytest")
    output = user.run_tests(fails=True)
    assert "1 passed, 1 error" in output and "'.[server]'" in output

    monkeypatch.setenv("RAFTCACHE_PASSWORD", "a password for this test")
    settings = {"near_cache_prefixes": "near:"}
    spec = ClusterSpec(nodes=1, port=0, resp_port=0, memory=True, tls=True, settings=settings)
    with LocalCluster(spec) as cluster:
        cluster.wait_until_ready()
        application = ROOT / "tests/packages/client_application.py"
        command = [user.home / "venv/bin/python", "-I", application, *cluster.urls]
        subprocess.run(command, env=os.environ | cluster.tls_environment, check=True, timeout=120)


@pytest.mark.parametrize("installer", INSTALLERS)
def test_client_from_checkout_explains_how_to_add_server(user: User, installer: str) -> None:
    user.run(f"{installer} install .", CC="false")
    user.follow_advice(installer, "only the client is installed")


@pytest.mark.parametrize("installer", INSTALLERS)
def test_cached_wheel_from_git_explains_how_to_add_extension(user: User, installer: str) -> None:
    url = f"git+file://localhost{user.checkout}@{user.run('git rev-parse HEAD').strip()}"
    user.run(f"{installer} install 'raftcache @ {url}'", CC="false")
    user.run("pip uninstall --yes raftcache")
    user.run(f"{installer} install 'raftcache[server] @ {url}'")
    user.follow_advice(installer, "cannot load the C extension")


@pytest.mark.parametrize("installer", INSTALLERS)
def test_wheel_runs_without_compiler(user: User, installer: str) -> None:
    user.run("uv build" if installer == "uv pip" else "pip wheel --no-deps --wheel-dir dist .")
    user.run(f'{installer} install "$(ls dist/*.whl)[server]" pytest', CC="false")
    user.run("python .ci/try_installed.py")
    assert "2 passed" in user.run_tests(fails=False)
    assert "in a checkout" in user.run("python -P -m jepsen_like mutants", fails=True)


def test_make_fails_if_extension_does_not_compile(user: User) -> None:
    (user.checkout / "raftcache/native/module.c").write_text("#error broken on purpose\n")
    for target in "demo", "wheel":
        assert "broken on purpose" in user.run(f"make {target}", fails=True)
    user.run("git checkout raftcache/native/module.c")
    user.run("make demo DEMO_FLAGS='--nodes 1 --port 0 --run true'")
    user.run("cd && raftcache/.venv/bin/python -c 'from raftcache import Client'")
