"""`xos help owners`: the commands of those who lend machines, with their examples."""

from __future__ import annotations

from typing import Final

from xtreemos.helptext.model import Details, Place, Topic

_NODE: Final = {
    "xos doctor": Details(
        Place.ANYWHERE,
        {
            "Check this machine": "xos doctor",
            "Check whether it could be a node": "xos doctor --node",
        },
    ),
    "xos install-tools": Details(Place.ANYWHERE, {"Fetch crun and CRIU after an installation by pip": "xos install-tools"}),
    "xos join": Details(
        Place.ROOT | Place.OWN_NODE,
        {
            "As root: join with a token from `xos vo node invite`": "xos join TOKEN",
            "Join, and give 500 GiB to the VO's files": "xos join --storage 500G TOKEN",
            "Without root: run your own jobs on a Slurm cluster": "xos join --slurm TOKEN -- --partition=batch --time=4:00:00",
        },
    ),
    "xos up": Details(
        Place.ROOT | Place.OWN_NODE,
        {
            "Found a grid and a VO, and become its administrator": "xos up --found physics --admin carol",
            "Lend the machine only at night and on weekends": "xos up --hours 'Mon-Fri 18-8, Sat-Sun'",
            "Restart the daemons after an upgrade; jobs continue": "xos up --restart",
        },
    ),
    "xos status": Details(Place.ANYWHERE | Place.OWN_NODE, {"Show this machine's node": "xos status"}),
    "xos pause": Details(
        Place.NODE_ROOT,
        {
            "Drain this machine for a repair": "xos pause",
            "End the jobs that are still here in an hour": "xos pause --within 1h",
            "Announce maintenance for this evening": "xos pause --at 18:00",
            "Take jobs again": "xos pause --end",
        },
    ),
    "xos down": Details(
        Place.NODE_ROOT | Place.OWN_NODE,
        {"Stop this machine's node": "xos down", "Migrate or save the jobs first": "xos down --within 90s"},
    ),
    "xos leave": Details(Place.NODE_ROOT | Place.OWN_NODE, {"Move the files and jobs away, and then leave": "xos leave --drain"}),
    "xos vo moved": Details(Place.ANYWHERE, {"Tell this machine the new address of a core node": "xos vo moved 10.78.1.51"}),
}

_MIGRATION: Final = {
    "xos trust": Details(
        Place.NODE_ROOT,
        {
            "Accept migrated jobs only from two nodes": "xos trust n1 n3",
            "Accept them from all nodes again": "xos trust --default",
        },
    ),
    "xos balance": Details(
        Place.NODE_ROOT,
        {
            "Show the policy": "xos balance",
            "Do not migrate jobs to balance the load": "xos balance stay",
        },
    ),
}

_LOCAL: Final = {
    "xos folder": Details(None, {"Show /apps to the jobs of all members": "xos folder add /apps --to physics"}),
    "xos folder add": Details(
        Place.NODE_ROOT | Place.OWN_NODE,
        {
            "Show /apps to the jobs of all members": "xos folder add /apps --to physics",
            "Let a group write to /data": "xos folder add /data --to group:lab@physics --write",
        },
    ),
    "xos folder list": Details(Place.NODE_ROOT | Place.OWN_NODE, {"List the folders": "xos folder list"}),
    "xos folder remove": Details(
        Place.NODE_ROOT | Place.OWN_NODE, {"Stop showing /data to one group": "xos folder remove /data --to group:lab@physics"}
    ),
    "xos account": Details(
        None,
        {
            "As root: offer a local account to a member": "xos account map alice@physics anna",
            "As that member: accept it on the node n1": "xos account accept anna n1",
        },
    ),
    "xos account map": Details(Place.NODE_ROOT, {"Offer the local account anna to a member": "xos account map alice@physics anna"}),
    "xos account list": Details(Place.NODE_ROOT, {"List the mappings and offers": "xos account list"}),
    "xos account unmap": Details(Place.NODE_ROOT, {"End a member's mapping": "xos account unmap alice@physics"}),
}

_CLUSTERS: Final = {
    "xos cluster": Details(
        None,
        {
            "Found a cluster with this machine": "xos cluster join hall-c",
            "Add another machine to it": "xos cluster join hall-c TOKEN",
        },
    ),
    "xos cluster join": Details(
        Place.NODE_ROOT,
        {
            "Found a cluster with this machine": "xos cluster join hall-c",
            "Add another machine to it": "xos cluster join hall-c TOKEN",
        },
    ),
    "xos cluster invite": Details(Place.NODE_ROOT, {"Print a token for further machines": "xos cluster invite"}),
    "xos cluster show": Details(Place.NODE_ROOT, {"Show this machine's cluster": "xos cluster show"}),
    "xos cluster drain": Details(
        Place.NODE_ROOT,
        {
            "Drain this machine, and wait until no job runs here": "xos cluster drain --wait",
            "Take jobs again": "xos cluster drain --end",
        },
    ),
    "xos cluster leave": Details(Place.NODE_ROOT, {"Make this machine a single node again": "xos cluster leave"}),
    "xos cluster remove": Details(Place.NODE_ROOT, {"Take a lost machine out of the cluster": "xos cluster remove n7"}),
}

_HEADS: Final = {
    "xos site allow": Details(Place.NODE_ROOT, {"Agree that this machine becomes a head of the site lyon": "xos site allow lyon"}),
    "xos site deny": Details(Place.NODE_ROOT, {"Withdraw that consent": "xos site deny"}),
}

TOPIC: Final = Topic(
    "Commands for the owners of machines: join a VO, and decide what its members may use.",
    {
        "Run a node": _NODE,
        "Migration": _MIGRATION,
        "Local folders and accounts": _LOCAL,
        "Clusters": _CLUSTERS,
        "Heads of sites": _HEADS,
    },
)
