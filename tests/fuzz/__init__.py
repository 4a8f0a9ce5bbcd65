"""Fuzz tests for the parsers of untrusted input.

A target is a module in ``targets`` with a function ``run(data: bytes) -> None``. It feeds the bytes
to a parser and signals a bug by a failed ``assert`` or an unexpected exception. A documented
rejection of the input is not a bug. ``corpus/<target>/`` holds seed inputs and earlier findings,
all of which are run first.

    python -m tests.fuzz resp --seconds 600     # search for new failures
    python -m tests.fuzz resp FILE              # replay one input

``pytest -m nightly tests/fuzz`` does the same for about a minute. The targets also work with
Atheris: ``atheris.Setup(sys.argv, run)``.
"""
