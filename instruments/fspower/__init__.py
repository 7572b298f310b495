"""Power cuts of whole machines of a lab under programs, and a judge of what is left."""
