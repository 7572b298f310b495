"""The CDA's methods for the nodes of a VO: membership, clusters, sites and audit anchors.

`membership.py` admits, renews and removes nodes. A *cluster* is several machines of one owner under one name. A *personal node*
serves only the member who added it. A *transient node* stores no replicas, and is removed when it falls silent.
A *site* is a group of nodes with servers of its own, its *heads*.
"""
