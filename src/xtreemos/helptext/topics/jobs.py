"""`xos help jobs`: the commands of users, with their examples."""

from __future__ import annotations

from typing import Final

from xtreemos.helptext.model import Details, Place, Topic

_FIRST_STEPS: Final = {
    "xos": Details(
        None,
        {
            "Log in": "xos login alice@physics",
            "Run a program, and wait for it": "xos run --cpus 4 -- make -j4",
            "Submit a job": "xos sub --time 2h -- ./simulate",
        },
    ),
    "xos login": Details(
        Place.ANYWHERE,
        {
            "Log in with your password": "xos login alice@physics",
            "Log in with your institute's account": "xos login physics",
            "Log a robot in from a script": "xos login ci@physics --password-stdin < token",
        },
    ),
    "xos logout": Details(
        Place.LOGIN,
        {
            "End your session": "xos logout",
            "End your session in one of several VOs": "xos logout --vo physics",
        },
    ),
    "xos whoami": Details(Place.LOGIN | Place.JOB, {"Show who you are, and when your session expires": "xos whoami"}),
    "xos help": Details(
        Place.ANYWHERE,
        {
            "Show the complete help of a command": "xos help fs cp",
            "List the commands for files": "xos help files",
        },
    ),
    "xos completion": Details(Place.ANYWHERE, {"Print the script that completes commands in bash": "xos completion bash"}),
}

_START: Final = {
    "xos run": Details(
        Place.LOGIN | Place.JOB,
        {
            "Compile on any node that has 8 free cores": "xos run --cpus 8 -- make -j8",
            "Open a shell on a node with a GPU, for an hour": "xos run --gpus 1 --time 1h -- bash",
            "Run an MPI program on 4 nodes": "xos run --nodes 4 -- mpirun ./solver",
        },
    ),
    "xos sub": Details(
        Place.LOGIN | Place.JOB,
        {
            "Submit a job with 4 cores and 8 GiB, for at most 2 hours": "xos sub --cpus 4 --memory 8G --time 2h -- ./simulate",
            "Submit an array of 100 tasks": "xos sub --count 100 -- sh -c './fit part-$XOS_INDEX.csv'",
            "Let a long job survive the failure of its node": "xos sub --checkpoint-every 30m -- ./simulate",
        },
    ),
    "xos flow": Details(
        Place.LOGIN,
        {
            "Run the steps that are not done yet": "xos flow analysis.toml",
            "Show the state of each step": "xos flow --show analysis.toml",
        },
    ),
    "xos batch": Details(
        Place.LOGIN | Place.JOB,
        {
            "Submit a Slurm script": "xos batch sbatch fit.sh",
            "List your jobs as Slurm does": "xos batch squeue",
        },
    ),
    "xos shell": Details(
        Place.LOGIN,
        {
            "Open the grid shell": "xos shell",
            "Run one command line in it": "xos shell -c 'make -j16'",
        },
    ),
}

_FOLLOW: Final = {
    "xos ps": Details(
        Place.LOGIN | Place.JOB,
        {
            "List your running and waiting jobs": "xos ps",
            "List the jobs that have failed since yesterday": "xos ps --state failed --since yesterday",
            "As an administrator: list the jobs of one member": "xos ps --user dave",
        },
    ),
    "xos logs": Details(
        Place.LOGIN | Place.JOB,
        {
            "Print a job's output, and follow it until the job ends": "xos logs -f JOB",
            "Print the last 20 lines": "xos logs --tail 20 JOB",
            "Print the errors of task 7 of an array": "xos logs --stderr ARRAY.7",
        },
    ),
    "xos wait": Details(
        Place.LOGIN | Place.JOB,
        {
            "Wait for a job, and exit as it does": "xos wait JOB",
            "Wait for all tasks of an array, but for at most an hour": "xos wait --timeout 1h ARRAY",
        },
    ),
    "xos stat": Details(Place.LOGIN | Place.JOB, {"Show what a job has used, or why it has failed": "xos stat JOB"}),
    "xos why": Details(
        Place.LOGIN | Place.JOB,
        {
            "Explain why a job waits": "xos why JOB",
            "Ask where a program would run": "xos why --memory 64G -- ./fit",
        },
    ),
    "xos top": Details(
        Place.LOGIN | Place.JOB,
        {
            "Watch your jobs and the nodes": "xos top",
            "Watch the tasks of an array, every 5 seconds": "xos top -d 5 ARRAY",
        },
    ),
    "xos attach": Details(Place.LOGIN, {"Reconnect to a foreground job from another terminal": "xos attach JOB"}),
    "xos event": Details(Place.JOB, {"Report a metric and a line of text": "xos event loss=0.3 first part done"}),
    "xos console": Details(
        Place.LOGIN,
        {
            "Open the console in your browser": "xos console",
            "Only print its link, for a fixed port": "xos console --no-open --port 8080",
        },
    ),
}

_CONTROL: Final = {
    "xos cancel": Details(
        Place.LOGIN | Place.JOB,
        {
            "End a job, whether it runs or waits": "xos cancel JOB",
            "End one task of an array": "xos cancel ARRAY.7",
            "End all your jobs with a label": "xos cancel --label scan",
        },
    ),
    "xos kill": Details(
        Place.LOGIN | Place.JOB,
        {
            "Ask a job to end": "xos kill JOB",
            "End all its processes at once": "xos kill -9 JOB",
            "Send SIGUSR1 to a job and to the jobs that it has started": "xos kill -USR1 --tree JOB",
        },
    ),
    "xos hold": Details(Place.LOGIN | Place.JOB, {"Keep the waiting tasks of an array from starting": "xos hold ARRAY"}),
    "xos release": Details(Place.LOGIN | Place.JOB, {"Let the held tasks of an array start": "xos release ARRAY"}),
    "xos change": Details(
        Place.LOGIN | Place.JOB,
        {
            "Give a job 30 minutes more": "xos change --time +30m JOB",
            "Start a waiting job before your others": "xos change --priority 10 JOB",
        },
    ),
    "xos migrate": Details(
        Place.LOGIN,
        {
            "Move a job to the best node that fits": "xos migrate JOB",
            "Move it to the node n3": "xos migrate JOB n3",
            "Move the part p1 of a parallel job": "xos migrate --part 1 JOB",
        },
    ),
    "xos checkpoint": Details(
        Place.LOGIN,
        {
            "Checkpoint a job": "xos checkpoint JOB",
            "List your checkpoints": "xos checkpoint",
            "Remove one": "xos checkpoint --remove ID",
        },
    ),
    "xos restart": Details(
        Place.LOGIN,
        {
            "Restore a checkpoint": "xos restart ID",
            "Continue a job with --checkpoint-every that has reached its time limit": "xos restart JOB",
        },
    ),
}

_RESOURCES: Final = {
    "xos nodes": Details(
        Place.LOGIN | Place.JOB,
        {
            "List the nodes, with their load and free memory": "xos nodes",
            "List the nodes that have a GPU": "xos nodes --where 'gpus>=1'",
        },
    ),
    "xos reserve": Details(
        Place.LOGIN | Place.NODE_ROOT,
        {
            "Reserve 8 cores from now on, for 2 hours": "xos reserve --cpus 8 --time 2h",
            "Reserve 4 nodes for a class": "xos reserve --nodes 4 --cpus 8 --at 14:00 --time 3h --group students",
            "List your reservations": "xos reserve",
        },
    ),
    "xos needs": Details(
        Place.LOGIN,
        {
            "List what is booked for your programs": "xos needs",
            "Forget the earlier runs of a script": "xos needs --forget fit.py",
        },
    ),
    "xos usage": Details(
        Place.LOGIN | Place.NODE_ROOT,
        {
            "Show your use in the last 30 days": "xos usage",
            "As an administrator: show this month's use by each member": "xos usage --month --by user",
            "As root: show what guests have used on this machine": "xos usage --here",
        },
    ),
    "xos attr": Details(
        Place.LOGIN | Place.JOB,
        {
            "Mark a node that has your data": "xos attr set --node n3 data=genome42",
            "List your attributes": "xos attr list",
        },
    ),
    "xos image": Details(
        None,
        {
            "Store an image for `xos run --image solver`": "xos image add registry.example/lab/solver:2.1 solver",
            "List the images": "xos image list",
        },
    ),
    "xos image add": Details(
        Place.LOGIN,
        {
            "Store an image for `xos run --image solver`": "xos image add registry.example/lab/solver:2.1 solver",
            "Store this machine's software": "xos image add mine",
        },
    ),
    "xos image list": Details(Place.LOGIN, {"List the images": "xos image list"}),
    "xos image remove": Details(Place.LOGIN, {"Remove an image": "xos image remove solver"}),
    "xos job-vo": Details(
        Place.JOB, {"Create an isolated VO for this job and a colleague": "xos job-vo course --member bob --isolated"}
    ),
}

_SERVICES: Final = {
    "xos notebook": Details(
        Place.LOGIN,
        {
            "Open your JupyterLab, and start it if necessary": "xos notebook",
            "Start it with more memory": "xos notebook --memory 16G",
            "Start it with a GPU, for a working day": "xos notebook --gpus 1 --time 8h",
        },
    ),
    "xos services": Details(
        Place.LOGIN,
        {
            "List the services": "xos services",
            "Release the name of a service": "xos services --remove dashboard",
        },
    ),
    "xos forward": Details(Place.LOGIN, {"Reach the service `db` at the local port 5432": "xos forward db 5432"}),
    "xos open": Details(Place.LOGIN, {"Open the service `dashboard` in your browser": "xos open dashboard"}),
    "xos ssh-config": Details(Place.LOGIN, {"Set ssh up for the nodes of your VO": "xos ssh-config > ~/.ssh/config.d/physics"}),
    "xos pub": Details(
        Place.LOGIN | Place.JOB,
        {
            "Publish a value": "xos pub sim.temperature 21.5",
            "Publish each line of a file": "xos pub sim.log - < run.log",
        },
    ),
    "xos topic": Details(
        Place.LOGIN | Place.JOB,
        {
            "Print all messages whose topics begin with `sim`": "xos topic 'sim.>'",
            "Wait for one value above 20": "xos topic sim.temperature --where 'value>20' -n 1",
        },
    ),
    "xos topics": Details(
        None,
        {"List the durable subscriptions to topics that begin with `sim`": "xos topics durable sim"},
    ),
    "xos topics durable": Details(
        Place.LOGIN | Place.JOB, {"List the durable subscriptions to topics that begin with `sim`": "xos topics durable sim"}
    ),
    "xos topics drop": Details(Place.LOGIN | Place.JOB, {"Remove the subscription `archive`": "xos topics drop sim archive"}),
}

_MEMBERSHIP: Final = {
    "xos vo apply": Details(
        Place.ANYWHERE, {"Apply for membership": "xos vo apply LINK --user dave --contact dave@example.org --reason 'my thesis'"}
    ),
    "xos vo accept": Details(Place.ANYWHERE, {"Accept an invitation, and choose a password": "xos vo accept TOKEN"}),
    "xos vo password": Details(Place.LOGIN, {"Change your password": "xos vo password"}),
    "xos vo totp": Details(
        Place.LOGIN,
        {
            "Add a second factor": "xos vo totp",
            "Remove it": "xos vo totp --off",
        },
    ),
    "xos vo sessions": Details(
        Place.LOGIN,
        {
            "List your sessions": "xos vo sessions",
            "As an administrator: list those of a member": "xos vo sessions dave",
        },
    ),
    "xos vo revoke": Details(Place.LOGIN, {"End the session of a lost laptop": "xos vo revoke SESSION"}),
    "xos vo default": Details(
        Place.LOGIN,
        {"Send your commands to the VO physics": "xos vo default physics"},
    ),
    "xos vo standing-on": Details(
        Place.LOGIN,
        {
            "Keep all your jobs at one site": "xos vo standing-on 'site==lyon'",
            "Let them go anywhere again": "xos vo standing-on --clear",
        },
    ),
    "xos vo list": Details(Place.ANYWHERE, {"List the VOs that this machine knows": "xos vo list"}),
    "xos vo show": Details(Place.LOGIN, {"Show your VO": "xos vo show"}),
    "xos vo link": Details(Place.ANYWHERE, {"Print the link for your first login on another machine": "xos vo link"}),
    "xos vo temporary": Details(
        Place.LOGIN,
        {
            "List your temporary VOs": "xos vo temporary",
            "End one": "xos vo temporary --end course",
        },
    ),
}

_OWN_MACHINES: Final = {
    "xos personal": Details(
        None,
        {
            "Start a grid of your own on this machine": "xos personal up",
            "Add a machine that you reach by ssh": "xos personal add server2",
        },
    ),
    "xos personal up": Details(
        Place.ANYWHERE,
        {
            "Start your personal grid": "xos personal up",
            "Try a grid of three nodes on this machine": "xos personal up --nodes 3",
            "Let jobs book the GPUs 2 and 3": "xos personal up --gpus 2,3",
        },
    ),
    "xos personal add": Details(Place.ANYWHERE, {"Add two machines": "xos personal add server2 anna@server3"}),
    "xos personal status": Details(Place.ANYWHERE, {"Show which nodes are connected": "xos personal status"}),
    "xos personal down": Details(Place.ANYWHERE, {"Stop your personal grid": "xos personal down"}),
    "xos personal remove": Details(
        Place.ANYWHERE,
        {
            "Remove one machine": "xos personal remove server2",
            "Remove the whole grid": "xos personal remove",
        },
    ),
    "xos vo personal": Details(None, {"Print a token for `xos join --user`": "xos vo personal invite"}),
    "xos vo personal invite": Details(Place.LOGIN, {"Print a token for `xos join --user`": "xos vo personal invite"}),
    "xos vo personal list": Details(Place.LOGIN, {"List your personal nodes": "xos vo personal list"}),
    "xos vo personal remove": Details(Place.LOGIN, {"Remove one of your personal nodes": "xos vo personal remove hpc_alice"}),
    "xos account accept": Details(Place.LOGIN, {"Run as the local account anna on two nodes": "xos account accept anna n1 n2"}),
    "xos account withdraw": Details(Place.LOGIN, {"Run under a grid uid again on one node": "xos account withdraw n1"}),
}

TOPIC: Final = Topic(
    "Commands for users: log in, run programs, and follow their jobs.",
    {
        "First steps": _FIRST_STEPS,
        "Start jobs": _START,
        "Follow jobs": _FOLLOW,
        "Control jobs": _CONTROL,
        "Nodes, resources and software": _RESOURCES,
        "Services and messages": _SERVICES,
        "Your membership": _MEMBERSHIP,
        "Your own machines, without root": _OWN_MACHINES,
    },
)
