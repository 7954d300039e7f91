"""A proxy that translates ListOffsets version 0 to version 1, and forwards all other requests and responses unchanged.

Burrow 1.2.1 asks for end offsets only with version 0, which Kafka 4.0 removed (KIP-896) and Corelog does not implement.
Without a topic's end offsets, Burrow still reads __consumer_offsets, but reports none of the topic's commits.
"""
import contextlib
import socket
import struct
import threading

LIST_OFFSETS_V0 = struct.pack(">hh", 2, 0)
LIST_OFFSETS_V1 = struct.pack(">hh", 2, 1)


def skip_string(message, position):
    return position + 2 + max(0, struct.unpack_from(">h", message, position)[0])


def map_partitions(message, position, size, convert):
    """Converts each partition entry, of `size` bytes, in the array of topics that starts at `position`."""
    (topics,) = struct.unpack_from(">i", message, position)
    position += 4
    result = message[:position]
    for _ in range(topics):
        name_end = skip_string(message, position)
        (partitions,) = struct.unpack_from(">i", message, name_end)
        result += message[position:name_end + 4]
        position = name_end + 4
        for _ in range(partitions):
            result += convert(message[position:position + size])
            position += size
    return result


def upgrade_request(request):
    """Removes MaxNumOffsets, the last field of each partition."""
    topics = skip_string(request, 8) + 4  # after the client id and the replica id
    return LIST_OFFSETS_V1 + map_partitions(request, topics, 16, lambda entry: entry[:12])[4:]


def downgrade_response(response):
    """Replaces the timestamp and offset of each partition with an array of one offset."""
    return map_partitions(response, 4, 22, lambda entry: entry[:6] + struct.pack(">i", 1) + entry[14:])


def forward(source, destination, convert):
    """Copies frames until either side closes its connection."""
    with contextlib.suppress(OSError), source.makefile("rb") as reader:
        while len(prefix := reader.read(4)) == 4:
            size = int.from_bytes(prefix, "big")
            if len(frame := reader.read(size)) < size:
                break
            frame = convert(frame)
            destination.sendall(len(frame).to_bytes(4, "big") + frame)
    with contextlib.suppress(OSError):
        destination.shutdown(socket.SHUT_RDWR)


def serve(client, broker_address):
    translated = set()  # correlation ids

    def convert_request(request):
        if not request.startswith(LIST_OFFSETS_V0):
            return request
        translated.add(request[4:8])
        return upgrade_request(request)

    def convert_response(response):
        if response[:4] not in translated:
            return response
        translated.remove(response[:4])
        return downgrade_response(response)

    with contextlib.suppress(OSError), client, socket.create_connection(broker_address) as broker:
        responses = in_background(forward, broker, client, convert_response)
        forward(client, broker, convert_request)
        responses.join()


def in_background(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def start(address, broker_address):
    """Forwards the connections to `address` until the process exits. Both addresses are (host, port)."""
    listener = socket.create_server(address)

    def accept():
        while True:
            in_background(serve, listener.accept()[0], broker_address)

    in_background(accept)
