"""Sweeps, which repeat one request while a *disturbance* strikes one network hop later each time.

A sweep checks that the final state agrees with the reply, no key stays locked, and the client gets
no other errors than these:

- Crash, power loss, pause or isolation of a leader; leadership transfer; reset of a peer
  connection; split; replica move; competing writes: None.
- Graceful shutdown of the client's node; revocation of its permissions: Not applied. A request that
  is not atomic can also have an unknown outcome.
- Reset of the client's connection; isolation of its node, with or without a snapshot installation;
  loss of a group's majority: Not applied, or unknown outcome.

To add a request, decorate it with ``@sweep``. To add a disturbance, put it in ``disturbances.py``.
Every request meets every disturbance. ``make test-integration`` runs a failover of each group and
the disturbances that ``@sweep`` names, and ``make test-nightly`` runs the other pairs.
"""
