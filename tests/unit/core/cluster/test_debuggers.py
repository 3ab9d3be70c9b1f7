"""Only a debugger's prompt counts as a stop."""

import builtins
import io
import pdb
import runpy
import threading

from dbgrains.core.cluster import debuggers


def is_stopped():
    return debuggers.is_stopped(threading.get_ident())


def test_program_that_continues_under_pdb_is_not_stopped():
    seen = {}

    class Terminal:
        def readline(self):
            seen["at the prompt"] = is_stopped()
            return "continue\n"

    def interaction():  # named like a method of pdb
        seen["running"] = is_stopped()

    debugger = pdb.Pdb(stdin=Terminal(), stdout=io.StringIO(), nosigint=True, readrc=False)
    thread = threading.Thread(target=debugger.runcall, args=(interaction,))  # keeps this thread's trace function
    thread.start()
    thread.join()

    assert seen == {"at the prompt": True, "running": False}


def test_import_of_pdb_is_no_stop():
    seen = set()

    def watched_import(*arguments):
        seen.add(is_stopped())
        return __import__(*arguments)

    runpy.run_path(pdb.__file__, {"__builtins__": vars(builtins) | {"__import__": watched_import}}, "pdb_copy")

    assert seen == {False}
