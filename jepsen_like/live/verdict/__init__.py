"""The verdict on a run, and its report.

``outcome``     the plan of a run and its outcome, from which the report is made
``judge``       checks the history of each key, during the run
``results``     ``verdict.json``, and the other files of the report
``page``        ``report.html``
"""
