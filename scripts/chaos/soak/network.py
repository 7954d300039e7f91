"""The hosts and ports of the soak. The S3 server runs on the host of the clients."""

from namespaces import address

NODES = (1, 2, 3)
# The single node of the second cluster, which mirrors the first.
MIRROR = 4
KAFKA_PORT = 9092
CLUSTER_PORT = 9093
HTTP_PORT = 9644


def bootstrap(nodes=NODES):
    return ",".join(f"{address(node)}:{KAFKA_PORT}" for node in nodes)


def http_url(node):
    return f"https://{address(node)}:{HTTP_PORT}"
