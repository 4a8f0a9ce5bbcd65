"""History checking and reporting for a run.

- ``outcome``: the parameters and outcome of a run, from which the report is generated.
- ``history_checker``: checks the history of each key during the run.
- ``usage``: the resource usage of the nodes in a soak test, and the check that it levels off.
- ``checks``: the list of what a run checked.
- ``saturation``: detects an overloaded machine.
- ``results``: writes ``verdict.json`` and the other report files.
- ``html_report``: generates ``report.html``.
- ``soak_report``: generates ``soak.md`` and ``soak.svg``.
"""
