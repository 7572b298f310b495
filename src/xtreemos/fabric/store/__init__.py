"""The files of a nats-server: how damage is found before the server serves it. `README.md` gives the rules."""
