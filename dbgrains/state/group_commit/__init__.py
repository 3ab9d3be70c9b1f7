"""`@group_commit`: the calls that are queued at a grain share one write.

A *group* is such a series of calls. It holds the mailbox and opens one ordinary transaction, as one long method would.
So isolation, fencing and writes in doubt need nothing new. Each call is a nested transaction with two additions:

* It starts at a *savepoint*. Its values are checked when it ends, and if it fails, only its changes are undone.
* It then waits for the group's write, in place of a commit of its own. Errors wait too, because they may depend on
  earlier calls. If the write fails, each call raises that error. So receipts, jobs and interceptors see what they would
  have seen alone.

    decorator      marks a method, and rejects invalid uses
    transactions   `GroupTransaction` and the nested `CallTransaction`; start here
    savepoint      checks and undoes the changes of one call

`core/activation/methods/call_group` takes the calls from the mailbox, and runs their turns.
"""
