"""GridRPC (GFD.52) for Python: handles of functions, calls that wait or do not, and sessions to probe, cancel and wait for.

    from xtreemos.adapters.gridrpc import Client

    with Client() as grpc:                                  # grpc_initialize, grpc_finalize
        factorial = grpc.function_handle("math.factorial")
        session = grpc.call_async(factorial, 20)
        print(grpc.wait(session))

Methods have the standard's names without `grpc_`. They return results in place of filling arguments, and raise in place of returning codes.
"""

from xtreemos.futures.gridrpc import SESSIONS_MAX, Client, FunctionHandle

__all__ = ["SESSIONS_MAX", "Client", "FunctionHandle"]
