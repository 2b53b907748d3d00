"""The rules by which the store of release 0.4.0 refused a write. They are frozen: never change them.

They have two uses:

- The store judges a command without `is_admitted` by them, so that an old log gives the same state as in 0.4.0.
- The leader asks them whether 0.4.0 would refuse a write that it has admitted. Such a write ends the rollback
  (`server.leader.rollback`).

They call no current rule, because a change of that rule would change the result of an old log. The next release deletes this
package.
"""
