client_hcl='ports { grpc = 8502 grpc_tls = -1 }' start_cluster
cat >servers.py <<'END'
from concurrent.futures import ThreadPoolExecutor
import grpc
servers = []
for version in (1, 2):
    reply = grpc.unary_unary_rpc_method_handler(lambda request, context, version=version: b"v%d" % version)
    servers.append(grpc.server(ThreadPoolExecutor(), [grpc.method_handlers_generic_handler("Web", {"Get": reply})]))
    servers[-1].add_insecure_port(f"10.0.0.5:5005{version}")
    servers[-1].start()
servers[0].wait_for_termination()
END
start_in_background 'python servers.py'
#: after ## Split traffic between versions
cat client.py - >split.py <<'END'
replies = [channel.unary_unary("/Web/Get")(b"", timeout=10) for _ in range(300)]
assert 0 < replies.count(b"v2") < 75, replies
END
retry 'python split.py'
