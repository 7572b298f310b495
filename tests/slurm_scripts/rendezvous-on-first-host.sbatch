#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=1
# As distributed training does it, with a port that is derived from the job's number.
export MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
export MASTER_PORT=$((10000 + SLURM_JOB_ID % 10000))
cat >.meet.py <<'END'
import os, socket, time
address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
if os.environ["SLURM_PROCID"] == "0":
    print(socket.create_server(address).accept()[0].recv(20).decode())
else:
    while (client := socket.socket()).connect_ex(address):
        time.sleep(0.5)
    client.sendall(b"rank 1 is here")
END
srun python3 .meet.py

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: rank 1 is here
