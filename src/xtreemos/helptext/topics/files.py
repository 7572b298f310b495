"""`xos help files`: the commands for files and volumes, with their examples."""

from __future__ import annotations

from typing import Final

from xtreemos.helptext.model import Details, Place, Topic

_COPYING: Final = {
    "xos fs": Details(
        None,
        {
            "Copy a folder to your grid home": "xos fs cp -r survey home:",
            "Create a volume": "xos fs mkvol data",
        },
    ),
    "xos fs cp": Details(
        Place.LOGIN,
        {
            "Upload a file to your grid home": "xos fs cp notes.txt home:",
            "Download it": "xos fs cp home:notes.txt .",
            "Upload a folder": "xos fs cp -r survey home:",
            "Download files by a pattern": "xos fs cp 'home:survey/*.csv' tables/",
            "Copy between two volumes": "xos fs cp -r results:2024 archive:",
        },
    ),
    "xos fs sync": Details(
        Place.LOGIN,
        {
            "Pair two folders, and merge them": "xos fs sync ~/thesis home:thesis --ignore '*.aux'",
            "Merge all pairs": "xos fs sync",
        },
    ),
    "xos fs mount": Details(
        Place.LOGIN | Place.NODE_ROOT,
        {
            "Mount your grid home": "xos fs mount ~/grid",
            "Mount a folder of a volume for reading": "xos fs mount results:2024 ~/results --read-only",
        },
    ),
    "xos fs umount": Details(Place.LOGIN | Place.NODE_ROOT, {"Unmount a folder": "xos fs umount ~/grid"}),
    "xos fs import": Details(
        Place.GRID_ACCOUNT | Place.NODE_ROOT,
        {"Copy a disk into a volume, and compare the result": "xos fs import /mnt/usb results:2024 --verify"},
    ),
    "xos fs export": Details(
        Place.GRID_ACCOUNT | Place.NODE_ROOT, {"Copy a folder of a volume to a disk": "xos fs export results:2024 /media/disk/2024"}
    ),
    "xos fs stat": Details(
        Place.GRID_ACCOUNT | Place.JOB, {"Show where a file is stored": "xos fs stat /xos/physics/results/table.csv"}
    ),
    "xos copies": Details(
        Place.LOGIN,
        {
            "List the copies of your folders": "xos copies",
            "Fetch the results of this folder's copy": "xos copies --fetch",
            "Remove the copy of a folder": "xos copies --forget DIR",
        },
    ),
}

_VOLUMES: Final = {
    "xos fs volumes": Details(Place.LOGIN | Place.NODE_ROOT, {"List the volumes": "xos fs volumes"}),
    "xos fs mkvol": Details(
        Place.LOGIN,
        {
            "Create a private volume": "xos fs mkvol data",
            "Create a volume of at most 500 GiB for a group": "xos fs mkvol class --group students --quota 500G",
            "Create a volume for scratch data, without redundancy": "xos fs mkvol scratch --replicas 1",
        },
    ),
    "xos fs rmvol": Details(
        Place.LOGIN,
        {"Remove an empty volume": "xos fs rmvol data", "Remove a volume with all its files": "xos fs rmvol scratch --force"},
    ),
    "xos fs volatile": Details(
        Place.GRID_ACCOUNT, {"Give a script a volume for its intermediate files": "xos fs volatile --quota 50G -- ./pipeline.sh"}
    ),
    "xos fs quota": Details(
        Place.LOGIN,
        {
            "Show how full your home is": "xos fs quota home-alice",
            "Limit the size of a volume": "xos fs quota results --bytes 100G",
            "Limit what one member may store in a volume": "xos fs quota results --user bob --bytes 10G",
        },
    ),
    "xos fs encryption": Details(
        Place.LOGIN,
        {
            "Show whether a volume is encrypted": "xos fs encryption patients",
            "As an administrator: encrypt new homes": "xos fs encryption --homes on",
        },
    ),
    "xos fs owner": Details(
        Place.LOGIN,
        {"As an administrator: give bob's volume and his files in it to dave": "xos fs owner results dave --files-of bob"},
    ),
    "xos fs verify": Details(Place.LOGIN, {"Make nodes of release 0.3 check every read": "xos fs verify results on"}),
    "xos fs async-metadata": Details(
        Place.LOGIN, {"Write each new directory entry to disk at once": "xos fs async-metadata ledger off"}
    ),
    "xos fs events": Details(Place.LOGIN, {"Follow the changes of a volume": "xos fs events results"}),
}

_PLACEMENT: Final = {
    "xos fs replicas": Details(
        Place.LOGIN,
        {
            "Show the replication factor of a volume": "xos fs replicas thesis",
            "Keep three replicas of its files": "xos fs replicas thesis 3",
        },
    ),
    "xos fs disks": Details(Place.LOGIN, {"Store a volume only on one owner's machines": "xos fs disks patients 'owner==uni-a'"}),
    "xos fs site": Details(Place.LOGIN, {"Move a volume to a site": "xos fs site results lyon"}),
    "xos fs home": Details(Place.LOGIN, {"Move your home to a site": "xos fs home --site lyon"}),
    "xos fs site-replicas": Details(
        Place.LOGIN, {"Keep a replica at each site that reads a volume": "xos fs site-replicas inputs on"}
    ),
}

_BACKUPS: Final = {
    "xos fs snapshot": Details(
        Place.LOGIN,
        {
            "Take a snapshot": "xos fs snapshot results before-cleanup",
            "Remove it": "xos fs snapshot results before-cleanup --remove",
        },
    ),
    "xos fs snapshots": Details(
        Place.LOGIN,
        {
            "List the snapshots of a volume": "xos fs snapshots results",
            "Take one each night, and keep two weeks": "xos fs snapshots results --nights 14",
        },
    ),
    "xos fs restore": Details(
        Place.GRID_ACCOUNT,
        {
            "Bring the previous version of a file back": "xos fs restore ~/thesis.tex",
            "Bring a folder back from a certain snapshot": "xos fs restore ~/project --from before-cleanup",
        },
    ),
    "xos fs backup": Details(
        Place.CORE_ROOT,
        {
            "Back up one volume now": "xos fs backup results --to /mnt/vault",
            "Back up all volumes every night, and keep two weeks": "xos fs backup --all --to /mnt/vault --every night --keep-daily 14",
            "End that schedule": "xos fs backup --all --to /mnt/vault --every never",
        },
    ),
    "xos fs backups": Details(
        Place.CORE_ROOT,
        {
            "Show how the nightly backups went": "xos fs backups",
            "List the backups in a repository": "xos fs backups --from /mnt/vault",
        },
    ),
    "xos fs recover": Details(
        Place.CORE_ROOT,
        {
            "Recover a volume from its newest complete backup": "xos fs recover results --from /mnt/vault",
            "Recover it from an older backup": "xos fs recover results --from /mnt/vault --backup 0b7d33e1",
            "Recover all lost volumes": "xos fs recover --all --from /mnt/vault",
        },
    ),
    "xos fs rmbackups": Details(
        Place.CORE_ROOT,
        {
            "Show which backups a retention of two weeks would remove": "xos fs rmbackups --all --from /mnt/vault --keep-daily 14 --dry-run"
        },
    ),
}

_SHARING: Final = {
    "xos fs share": Details(
        Place.LOGIN,
        {"Let the VO chem read a volume": "xos fs share results --with chem --ro"},
    ),
    "xos fs unshare": Details(Place.LOGIN, {"Stop sharing a volume": "xos fs unshare results --with chem"}),
    "xos fs accept": Details(Place.LOGIN, {"Accept a volume of the VO physics": "xos fs accept results@physics"}),
    "xos fs shares": Details(Place.LOGIN, {"List the shared volumes": "xos fs shares"}),
}

_SERVERS: Final = {
    "xos fs health": Details(
        Place.LOGIN | Place.NODE_ROOT, {"Check the files, and name those with a problem": "xos fs health --paths"}
    ),
    "xos fs top": Details(Place.GRID_ACCOUNT | Place.NODE_ROOT, {"Watch the file system on this node": "xos fs top"}),
    "xos fs osds": Details(Place.LOGIN | Place.NODE_ROOT, {"List the object servers": "xos fs osds"}),
    "xos fs drain": Details(Place.NODE_ROOT, {"Move the files of the node n2 to other nodes": "xos fs drain n2"}),
    "xos fs lost": Details(Place.LOGIN, {"List the files that are lost with the nodes n2 and n3": "xos fs lost n2 n3"}),
    "xos fs scrub": Details(Place.NODE_ROOT, {"Verify the data on this node": "xos fs scrub"}),
    "xos fs fsck": Details(
        Place.CORE_ROOT | Place.HEAD_ROOT,
        {
            "Check the metadata": "xos fs fsck",
            "Repair it": "xos fs fsck --repair",
        },
    ),
    "xos fs repair-limit": Details(Place.LOGIN, {"Limit repairs to 50 MiB a second": "xos fs repair-limit 50M"}),
}

TOPIC: Final = Topic(
    "Commands for the grid's files: copy them, and manage volumes, snapshots and backups.",
    {
        "Copying and mounting": _COPYING,
        "Volumes": _VOLUMES,
        "Replicas and placement": _PLACEMENT,
        "Snapshots and backups": _BACKUPS,
        "Sharing with other VOs": _SHARING,
        "Servers and repair": _SERVERS,
    },
)
