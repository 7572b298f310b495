"""A chat for everybody in the VO, on any machine: `python3 chat.py ROOM`."""

import os
import sys
import threading

from xtreemos.topics import Topic, publish_now, topic


def show(heard: Topic) -> None:
    for message in heard:
        print("".join(filter(str.isprintable, message.text)), flush=True)  # nobody steers our terminal


room, name = f"chat.{sys.argv[1]}", os.environ["USER"]
threading.Thread(target=show, args=[topic(room).open()], daemon=True).start()
publish_now(room, f"{name} has come")
for line in sys.stdin:
    publish_now(room, f"{name}: {line.strip()}")
publish_now(room, f"{name} has left")
