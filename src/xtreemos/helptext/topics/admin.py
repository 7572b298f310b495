"""`xos help admin`: the commands of the administrators of a VO, with their examples."""

from __future__ import annotations

from typing import Final

from xtreemos.helptext.model import Details, Place, Topic

_VO: Final = {
    "xos vo": Details(
        None,
        {
            "Invite a person": "xos vo invite dave",
            "Print a token with which a machine joins": "xos vo node invite",
        },
    ),
    "xos health": Details(
        Place.LOGIN | Place.NODE_ROOT,
        {
            "Check the whole VO": "xos health",
            "Check it, but accept that there are no backups": "xos health --ignore backups",
        },
    ),
    "xos vo create": Details(
        Place.CORE_ROOT | Place.LOGIN,
        {
            "As root: found a VO": "xos vo create physics --admin alice",
            "Found it, and name this machine's site and owner": "xos vo create physics --admin alice --site lyon --owner uni-a",
            "Create a temporary VO that ends with a job": "xos vo create course --for JOB --member bob",
        },
    ),
    "xos vo audit": Details(
        Place.LOGIN | Place.NODE_ROOT,
        {
            "Show the last 50 decisions": "xos vo audit -n 50",
            "Show the programs that a member has started since yesterday": "xos vo audit --since yesterday --who dave --what program",
            "Check that no log was truncated or replaced": "xos vo audit --verify",
        },
    ),
    "xos vo portal": Details(Place.LOGIN, {"Replace the console's announcements and links": "xos vo portal portal.toml"}),
    "xos vo backup": Details(Place.CORE_ROOT | Place.HEAD_ROOT, {"Back up the VO's state now": "xos vo backup physics"}),
    "xos vo recover": Details(
        Place.CORE_ROOT | Place.HEAD_ROOT, {"Restore the VO's lost state from the last backup": "xos vo recover physics"}
    ),
    "xos pool": Details(None, {"List the machines that run on demand": "xos pool list"}),
    "xos pool set": Details(
        Place.CORE_ROOT,
        {
            "Rent up to 20 machines for waiting jobs": "xos pool set spot --start /usr/local/sbin/spot-start --stop /usr/local/sbin/spot-stop --machines 20",
            "Keep idle machines for half an hour": "xos pool set spot --idle 30m",
            "Stop each machine once its jobs have moved or ended": "xos pool set spot --machines 0",
        },
    ),
    "xos pool list": Details(Place.CORE_ROOT, {"List the pools and their machines": "xos pool list"}),
    "xos pool remove": Details(Place.CORE_ROOT, {"Remove the pool spot": "xos pool remove spot"}),
    "xos core": Details(None, {"Restore the only core node on a new machine": "xos core restore --from /mnt/vault"}),
    "xos core backups": Details(Place.NODE_ROOT, {"List the backups of the core node": "xos core backups --from /mnt/vault"}),
    "xos core restore": Details(
        Place.NODE_ROOT,
        {
            "Restore the only core node on a wiped or new machine": "xos core restore --from sftp:backup@vault:/srv/physics",
            "Check that the newest backup can be restored": "xos core restore --from /mnt/vault --trial",
            "Replace the state of a damaged core node": "xos core restore --from /mnt/vault --replace",
        },
    ),
    "xos vo renew": Details(
        Place.CORE_ROOT,
        {"Renew a VO whose root key is on a USB stick": "xos vo renew physics --root-key - < /media/stick/physics-root.secret"},
    ),
    "xos vo rescue": Details(Place.CORE_ROOT, {"Give a VO an administrator again": "xos vo rescue physics alice"}),
    "xos vo dissolve": Details(
        Place.LOGIN | Place.CORE_ROOT,
        {
            "Close a VO": "xos vo dissolve physics",
            "Reopen it": "xos vo dissolve physics --undo",
        },
    ),
}

_MEMBERS: Final = {
    "xos vo members": Details(
        Place.LOGIN,
        {
            "List the members of a group": "xos vo members --group students",
            "Search for a name": "xos vo members --match lee",
        },
    ),
    "xos vo invite": Details(
        Place.LOGIN,
        {
            "Invite a person": "xos vo invite dave",
            "Invite a guest for half a year": "xos vo invite dave --mail dave@example.org --until 180d",
            "Invite a class": "xos vo invite --from roster.csv --group students",
        },
    ),
    "xos vo person": Details(Place.LOGIN, {"Set a member's mail address": "xos vo person dave --mail dave@example.org"}),
    "xos vo role": Details(Place.LOGIN, {"Make a member an administrator": "xos vo role dave member admin"}),
    "xos vo group": Details(
        Place.LOGIN,
        {
            "Show a member's groups": "xos vo group dave",
            "Add a member to a group": "xos vo group dave --add students",
            "Take a member out of a group": "xos vo group dave --remove students",
            "Replace a member's groups by two others": "xos vo group dave students staff",
        },
    ),
    "xos vo manager": Details(Place.LOGIN, {"Let a member decide the applications for a group": "xos vo manager erin students"}),
    "xos vo until": Details(
        Place.LOGIN,
        {
            "End a membership in a year": "xos vo until dave 1y",
            "End only the role admin, in two weeks": "xos vo until erin 14d --role admin",
        },
    ),
    "xos vo suspend": Details(Place.LOGIN, {"Stop a member at once": "xos vo suspend dave"}),
    "xos vo unsuspend": Details(Place.LOGIN, {"Lift a member's suspension": "xos vo unsuspend dave"}),
    "xos vo remove": Details(Place.LOGIN, {"End a membership for good": "xos vo remove dave"}),
    "xos vo erase": Details(Place.LOGIN, {"Erase a person with their files and records": "xos vo erase dave"}),
}

_APPLICATIONS: Final = {
    "xos vo form": Details(None, {"Let students apply for half a year": "xos vo form add --group students --for 180d"}),
    "xos vo form add": Details(
        Place.LOGIN, {"Let students apply for half a year": "xos vo form add --terms terms.txt --group students --for 180d"}
    ),
    "xos vo form list": Details(Place.LOGIN, {"List the forms with their links": "xos vo form list"}),
    "xos vo form remove": Details(Place.LOGIN, {"Make a form's link invalid": "xos vo form remove ID"}),
    "xos vo applications": Details(Place.LOGIN, {"List the waiting applications": "xos vo applications"}),
    "xos vo approve": Details(
        Place.LOGIN,
        {
            "Approve one application": "xos vo approve ID",
            "Approve all applications for a group": "xos vo approve --group students",
        },
    ),
    "xos vo reject": Details(Place.LOGIN, {"Reject an application": "xos vo reject ID 'Please ask your supervisor first.'"}),
}

_LOGINS: Final = {
    "xos vo provider": Details(None, {"List the identity providers": "xos vo provider list"}),
    "xos vo provider add": Details(
        Place.LOGIN,
        {
            "Admit the provider's group `physics`": "xos vo provider add uni --issuer URL --client-id xos --secret-stdin --require physics",
            "Admit everybody who has an account there": "xos vo provider add uni --issuer URL --client-id xos --public --anybody",
            "Only let members link their accounts": "xos vo provider add uni --issuer URL --client-id xos --public",
        },
    ),
    "xos vo provider list": Details(Place.LOGIN, {"List the identity providers": "xos vo provider list"}),
    "xos vo provider check": Details(Place.LOGIN, {"Ask the provider about a member now": "xos vo provider check dave"}),
    "xos vo provider remove": Details(Place.LOGIN, {"Remove a provider": "xos vo provider remove uni"}),
    "xos vo trust": Details(
        Place.LOGIN, {"Admit another VO's staff as your group `guests`": "xos vo trust LINK --require staff --map staff=guests"}
    ),
    "xos vo robot": Details(
        None,
        {
            "Make a robot": "xos vo robot add ci",
            "Print a token for it": "xos vo robot token ci",
        },
    ),
    "xos vo token": Details(None, {"List the open tokens": "xos vo token list"}),
    "xos vo token list": Details(Place.LOGIN, {"List the open tokens and their makers": "xos vo token list"}),
    "xos vo token revoke": Details(Place.LOGIN, {"Revoke an invitation that has leaked": "xos vo token revoke ID"}),
    "xos vo require-totp": Details(Place.LOGIN, {"Require a second factor of administrators": "xos vo require-totp admins"}),
    "xos vo robot add": Details(Place.LOGIN, {"Make a robot": "xos vo robot add ci"}),
    "xos vo robot token": Details(
        Place.LOGIN, {"Write a token for 90 days to a file": "xos vo robot token ci --for 90d --note gitlab > token"}
    ),
    "xos vo robot list": Details(Place.LOGIN, {"List the robots and their tokens": "xos vo robot list"}),
    "xos vo robot revoke": Details(Place.LOGIN, {"Revoke a token that has leaked": "xos vo robot revoke ci ID"}),
}

_NODES: Final = {
    "xos vo node": Details(None, {"Print a token with which a machine joins": "xos vo node invite"}),
    "xos vo node invite": Details(
        Place.LOGIN,
        {
            "Print a token with which a machine joins": "xos vo node invite",
            "Print one for ten machines of a site": "xos vo node invite --count 10 --site lyon --owner uni-a",
            "Print one for the image of rented machines": "xos vo node invite --transient --for 180d --label rented",
        },
    ),
    "xos vo node list": Details(Place.LOGIN, {"List all nodes": "xos vo node list"}),
    "xos vo node set": Details(Place.LOGIN, {"Replace a node's labels": "xos vo node set n2 --label audited --label gpu"}),
    "xos vo node remove": Details(
        Place.LOGIN,
        {
            "Take a node out of the VO": "xos vo node remove n3",
            "Remove several nodes": "xos vo node remove n3 n4 n5",
            "Remove a node whose keys may be stolen": "xos vo node remove n3 --compromised",
        },
    ),
    "xos vo node revoke-tokens": Details(Place.LOGIN, {"Revoke all open tokens for machines": "xos vo node revoke-tokens"}),
    "xos vo personal limit": Details(Place.LOGIN, {"Allow each member four personal nodes": "xos vo personal limit 4"}),
    "xos vo oldest-release": Details(Place.LOGIN, {"Admit no node that is older than release 0.5": "xos vo oldest-release 0.5"}),
    "xos cluster dissolve": Details(Place.LOGIN, {"Make a cluster's machines single nodes again": "xos cluster dissolve hall-c"}),
}

_RULES: Final = {
    "xos vo policy": Details(
        Place.LOGIN,
        {
            "Show the rules": "xos vo policy",
            "Replace them": "xos vo policy --set rules.cedar",
        },
    ),
    "xos vo policy test": Details(
        Place.LOGIN,
        {
            "Try new rules on the jobs of the last week": "xos vo policy test rules.cedar",
            "Try them on a table of cases": "xos vo policy test rules.cedar --cases cases.csv",
        },
    ),
    "xos vo policy history": Details(
        Place.LOGIN,
        {
            "List the versions": "xos vo policy history",
            "Print version 3": "xos vo policy history 3",
        },
    ),
    "xos vo policy revert": Details(Place.LOGIN, {"Undo the last change of the rules": "xos vo policy revert"}),
    "xos vo quota": Details(
        Place.LOGIN,
        {
            "Let each member store 200 GiB": "xos vo quota --bytes 200G",
            "Allow one member more": "xos vo quota dave --bytes 2T",
        },
    ),
    "xos vo budget": Details(
        Place.LOGIN,
        {
            "Give each student 50 core hours a month": "xos vo budget students 50 --each",
            "Remove a member's budget": "xos vo budget dave none",
        },
    ),
    "xos vo cap": Details(
        Place.LOGIN,
        {
            "Let each member use 4 GPUs at once": "xos vo cap --each --gpus 4",
            "Limit a group to 100 jobs at once": "xos vo cap students --jobs 100",
        },
    ),
    "xos vo share": Details(Place.LOGIN, {"Give a group three times the usual share": "xos vo share students 3"}),
    "xos vo half-life": Details(Place.LOGIN, {"Let past use count half after two weeks": "xos vo half-life 14d"}),
    "xos vo chain-lifetime": Details(Place.LOGIN, {"Let chains of jobs live for 90 days": "xos vo chain-lifetime 90d"}),
    "xos vo preempt": Details(Place.LOGIN, {"Let a job preempt others after a wait of 5 minutes": "xos vo preempt 5m"}),
    "xos vo isolate": Details(Place.LOGIN, {"Cut the VO's jobs off from the outside": "xos vo isolate on"}),
}

_DEFAULTS: Final = {
    "xos vo defaults": Details(
        Place.LOGIN,
        {
            "Set the limits of jobs that state none": "xos vo defaults --cpus 2 --memory 4G --time 8h",
            "Give one group another default": "xos vo defaults students --cpus 1",
        },
    ),
    "xos vo image": Details(Place.LOGIN, {"Run jobs in the shared image `solver` by default": "xos vo image solver"}),
    "xos vo checkpoint-every": Details(Place.LOGIN, {"Set the default interval of checkpoints": "xos vo checkpoint-every 30m"}),
    "xos vo lost-after": Details(
        Place.LOGIN, {"Give jobs up when their node has been unreachable for 15 minutes": "xos vo lost-after 15m"}
    ),
    "xos vo catalogue": Details(
        Place.LOGIN,
        {
            "Show which programs run in the grid": "xos vo catalogue",
            "Replace that list": "xos vo catalogue --set catalogue.txt",
        },
    ),
}

_MAIL: Final = {
    "xos vo mail": Details(Place.LOGIN, {"Show the settings and the undelivered messages": "xos vo mail"}),
    "xos vo mail set": Details(
        Place.LOGIN,
        {"Send mail through a server that needs a login": "xos vo mail set smtp.example.org --from grid@example.org --login grid"},
    ),
    "xos vo mail webhook": Details(Place.LOGIN, {"Set the webhook, whose URL is in a file": "xos vo mail webhook < webhook-url"}),
    "xos vo mail test": Details(Place.LOGIN, {"Send a test message": "xos vo mail test"}),
    "xos vo mail retry": Details(Place.LOGIN, {"Send the failed messages again": "xos vo mail retry"}),
    "xos vo mail off": Details(Place.LOGIN, {"Stop sending mail": "xos vo mail off"}),
}

_TOPICS: Final = {
    "xos topics share": Details(
        Place.LOGIN,
        {"Let the VO chem subscribe to the topics that begin with `sim`": "xos topics share sim --with chem"},
    ),
    "xos topics unshare": Details(Place.LOGIN, {"Stop sharing these topics": "xos topics unshare sim --with chem"}),
    "xos topics accept": Details(Place.LOGIN, {"Accept topics of the VO physics": "xos topics accept sim@physics"}),
    "xos topics shares": Details(Place.LOGIN, {"List the shared topics": "xos topics shares"}),
}

_SITES: Final = {
    "xos site": Details(
        None,
        {
            "As root: agree that this machine becomes a head": "xos site allow lyon",
            "As an administrator: give the site its heads": "xos site create lyon",
        },
    ),
    "xos site create": Details(Place.LOGIN, {"Give a site the heads whose owners have agreed": "xos site create lyon"}),
    "xos site list": Details(Place.LOGIN, {"List the sites": "xos site list"}),
    "xos site show": Details(Place.LOGIN, {"Show the nodes and heads of a site": "xos site show lyon"}),
    "xos site replace": Details(Place.LOGIN, {"Replace the lost head n4 by n7": "xos site replace lyon n4 n7"}),
    "xos site renew-keys": Details(Place.LOGIN, {"Give a site's fabric new keys": "xos site renew-keys lyon"}),
    "xos site remove": Details(Place.LOGIN, {"Return a site's machines to the core's fabric": "xos site remove lyon"}),
}

_LAB: Final = {
    "xos lab": Details(
        None,
        {
            "Start a grid of 3 nodes on this machine": "xos lab up",
            "Open a member's shell on its first node": "xos lab exec n1 --user alice -- bash",
            "Remove the lab": "xos lab down",
        },
    ),
    "xos lab up": Details(
        Place.ROOT,
        {
            "Start a grid of 4 nodes on this machine": "xos lab up --nodes 4",
            "Start two sites that are 20 ms apart": "xos lab up --nodes 4 --sites 2 --site-delay 20",
            "Start bare machines, to practise the set-up": "xos lab up --nodes 3 --bare --name practice",
        },
    ),
    "xos lab list": Details(Place.ROOT, {"List the nodes of all labs": "xos lab list"}),
    "xos lab exec": Details(
        Place.ROOT,
        {
            "Open a member's shell on a node": "xos lab exec n1 --user alice -- bash",
            "Run a command as root of a node": "xos lab exec n2 -- xos status",
        },
    ),
    "xos lab console": Details(Place.ROOT, {"Serve the lab's console at a fixed port": "xos lab console --port 8080"}),
    "xos lab add": Details(
        Place.ROOT,
        {
            "Add a node": "xos lab add",
            "Add the laptop": "xos lab add --laptop",
        },
    ),
    "xos lab remove": Details(Place.ROOT, {"Remove the laptop": "xos lab remove laptop"}),
    "xos lab down": Details(
        Place.ROOT,
        {
            "Remove the default lab": "xos lab down",
            "Remove all your labs": "xos lab down --all",
        },
    ),
}

_FAULTS: Final = {
    "xos lab kill": Details(Place.ROOT, {"Cut the power of a node": "xos lab kill n2"}),
    "xos lab start": Details(Place.ROOT, {"Switch a node on again": "xos lab start n2"}),
    "xos lab freeze": Details(Place.ROOT, {"Freeze a node": "xos lab freeze n2"}),
    "xos lab thaw": Details(Place.ROOT, {"Resume a frozen node": "xos lab thaw n2"}),
    "xos lab cut": Details(Place.ROOT, {"Cut a node off from the network": "xos lab cut n2"}),
    "xos lab heal": Details(Place.ROOT, {"Connect a node again": "xos lab heal n2"}),
    "xos lab delay": Details(Place.ROOT, {"Delay the packets between two nodes by 50 ms": "xos lab delay n1 n2 50"}),
    "xos lab loss": Details(Place.ROOT, {"Drop 5 percent of a node's packets": "xos lab loss n2 all 5"}),
    "xos lab sleep": Details(Place.ROOT, {"Close the laptop's lid": "xos lab sleep laptop"}),
    "xos lab wake": Details(Place.ROOT, {"Open the laptop's lid": "xos lab wake laptop"}),
    "xos lab move": Details(Place.ROOT, {"Move the laptop to another address": "xos lab move"}),
}

TOPIC: Final = Topic(
    "Commands for the administrators of a VO: its members, nodes, rules and sites.",
    {
        "The VO itself": _VO,
        "Members": _MEMBERS,
        "Applications": _APPLICATIONS,
        "Other ways to log in": _LOGINS,
        "Nodes": _NODES,
        "Rules and limits": _RULES,
        "Defaults of jobs": _DEFAULTS,
        "Mail": _MAIL,
        "Topics of other VOs": _TOPICS,
        "Sites": _SITES,
        "A lab on this machine": _LAB,
        "Faults in a lab": _FAULTS,
    },
)
