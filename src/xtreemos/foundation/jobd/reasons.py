"""The `reason` of an exit record. Needs no package, as programs' own `xtreemos.jobs` reads these words."""

REASON_TIME = "time limit"
REASON_MEMORY = "memory limit"
REASON_NODE_MEMORY = "node out of memory"
REASON_JOBD = "jobd died"
REASON_FENCED = "killed, as its agent was out of reach"
REASON_ORPHANED = "killed, as the job that started it has ended or is repeated"
HUNG_UP = "hung up: its node waits only"  # followed by the time
REASON_SITE = "its site was removed, or that site's only head was replaced"
REASON_UNKNOWN = "killed, as the job manager has no record of it, for example after a restore from an older backup"
REASON_UNSAVED = "a node was lost before the first checkpoint"  # of a parallel job
REASON_UNMAPPED = "the node's owner ended your use of a local account"
REASON_MOVED = "moved"  # no end of the job: it goes on where the record's `moved` says
REASON_OUTPUT = "output was lost"  # followed by the error of the node's disk
OVER_SHARE = "your jobs' output has filled your share of the node's disk"  # follows REASON_OUTPUT instead of an error
REASON_UNSENT = "the program has ended, but its last output was lost"
REASON_UNWRITABLE = "its output could not be written to"  # followed by the file and the error
REASON_UNWELL = "health check failed"
REASON_NOT_FOUND = "program not found"
REASON_NOT_EXECUTABLE = "program not executable"
REASON_NO_FOLDER = "working folder out of reach"  # nothing ran
REASON_SLOW_START = "its sandbox did not start in time"  # nothing ran
REASON_NO_INPUT = "the file for its standard input out of reach"  # nothing ran
