"""The replicated log and the other persistent state of a replica (Raft, figure 2).

- ``log``: in-memory term, vote and entries. ``storage.group_log`` adds persistence.
- ``log_entries``: log entry and snapshot types.
- ``configuration``: the set of voters.
- ``proposals``: pending proposals and their outcomes.
- ``apply_record``: a record of the entry being applied, for crash diagnosis.
"""
