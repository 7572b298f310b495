"""`xos health`: the state of a whole VO, collected by any of its nodes.

Every node publishes its own `troubles` as an attribute, so the job manager of its site knows them. The collecting node therefore
asks only the core nodes and heads, and its own mount process. `verdict` turns their answers, and their silence, into problems.
"""
