"""Charts and progress output for the simulator and the live harness.

The generated HTML uses no scripts or external libraries.

- ``timeline``: an HTML timeline of the operations that show a violation.
- ``charts``: time series of a run, overlaid with its faults.
- ``record``: files that accumulate the results of long test campaigns.
- ``progress``: the terminal progress line.
"""
