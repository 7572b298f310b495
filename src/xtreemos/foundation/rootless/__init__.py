"""Jobs without root: what jobd uses in place of control groups and a privileged container runtime."""
