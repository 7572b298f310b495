#!/usr/bin/python3
import socket

with socket.create_server((socket.gethostname(), 0)) as server:
    with socket.create_connection((socket.gethostname(), server.getsockname()[1])) as client:
        client.sendall(b"served")
        print(server.accept()[0].recv(6).decode())

#= $ Submitted batch job ID
#= $ exit 0
#= job job.sh COMPLETED 0:0
#= slurm-ID.out: served
